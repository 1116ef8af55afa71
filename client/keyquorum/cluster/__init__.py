"""What jobs, data and administration stand on: one cluster, and what the client has verified about it.

- ``session``: connections, key files and verified epochs, in the one object that the other packages take
- ``key_release``: asks the custodians for a key
- ``recipients``: makes the keys to which custodians seal their answers
- ``keys``: lists keys, and verifies their certificates
- ``presumed_epochs``: sends a request while the custodians confirm its epoch
- ``held_epochs``: completes lists of keys and epochs from the custodians' own
- ``backup_cover``: whether the custodians' backups have an epoch
- ``changes``: enters changes in the ledger, and reads what is in force
- ``consistent_reads``: takes all answers of a walk through several topics from one quorum
- ``change_outcomes``: judges what became of a command's changes
- ``request_warnings``: collects the warnings of one request to a server
- ``connection``: the connection to the coordinator
- ``ledger``: reads and verifies the ledger
- ``profile``: the client's configuration file
- ``files``: reads and writes files on the user's machine
- ``arguments``: converts the arguments of the client's methods
- ``closing``: coroutines that are also context managers
- ``guards``: the jobs that must not outlive their caller
- ``progress``: progress reports of long operations
- ``inheritance``: what the caller has inherited
- ``team``: a team's identity and delegates
- ``workloads``: acting for an owner without a stored secret
"""
