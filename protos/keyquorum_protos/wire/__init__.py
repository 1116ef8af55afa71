"""What every role needs to communicate and to handle its files.

- ``errors``: sends errors over gRPC, and reads them
- ``guard``: checks which roles may call each RPC
- ``certificates``: issues and reads TLS certificates
- ``expiry``: says when certificates and rosters end
- ``roster_expiry``: says when a roster and its certificates end
- ``caller_tls``: the TLS connection of an owner, operator or worker
- ``tls_files``: the TLS identity of a process, from files that may change
- ``channels``: a channel whose certificates can change
- ``tls``: encrypted connections
- ``retry``: waits between attempts to reach a peer
- ``ahead``: reads a stream ahead of its consumer
- ``paging``: divides long lists into several answers
- ``blocks``: moves the blocks of a stored data set
- ``joining``: joins a cluster, and receives its documents
- ``witness_http``: serves a witness of the ledger over HTTP
- ``http_listener``: serves HTTP next to other work
- ``ports``: parses addresses and chooses free ports
- ``files``: reads small files, and TOML
- ``atomic``: writes small files
- ``data_sets``: decrypts a data set into a file or folder
- ``timestamps``: times as text
- ``logs``: structured logs of the services
- ``tracing``: OpenTelemetry traces of jobs
- ``lifetime``: makes a service start quickly and end quietly
- ``process``: protects the memory of a process with secrets
- ``refusals``: shows errors of commands
- ``help_texts``: formats the help of commands
"""
