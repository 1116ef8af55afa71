"""The agent: holds the lease of one service, and provides its secrets and data in this machine.

See docs/guides/owner/services.md.

- ``settings``: reads agent.toml
- ``session``: a service from its first lease to its end
- ``leasing``: verifies the service, and asks the custodians
- ``contents``: decrypts secrets, code and data sets
- ``packages``: installs the service's wheels
- ``trial``: runs a service's command without a cluster
- ``http_interface``: the HTTP interface of confidential-containers
- ``lookup``: reads a secret for the service's program
- ``watchdog``: a second process, which ends the service even if the agent cannot
- ``confinement``: starts the service's command
- ``output``: sends the command's output to its owner
- ``footprint``: keeps the memory small
- ``folder``: the folder in memory, and its erasure
- ``port``: connects a channel to the command's port
- ``lease_confirmation``: asks the present custodians about a service of an earlier quorum rule
"""
