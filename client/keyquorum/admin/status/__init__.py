"""The status of a cluster, for people and alarms.

- ``cluster``: which custodians serve, and how many more of them each key can lose
- ``keys``: the health of all epochs
- ``health``: the parts of a status
- ``custodian_statements``: what custodians have signed about their health and epochs
- ``verified_epochs``: remembers verified certificates for the next status
- ``suites``: finds the keys whose suite is withdrawn
- ``workers``: the state of workers
- ``gpu_time``: the GPU hours of owners' jobs
- ``backups``: whether the custodians' backups cover every epoch
- ``replaced_holders``: the holders of an epoch that may have left copies of its seeds
- ``clocks``: names the machine whose clock is wrong
- ``erasures``: when retired epochs are erased, and what depends on them
- ``ineffective_entries``: the entries of signed lists that deny nothing
- ``readiness``: whether each key, classification, data set, grant and service would work
- ``calendar``: the calendar as an iCalendar file
- ``expiries``: collects the calendar's entries
- ``findings``: problems that need attention
"""
