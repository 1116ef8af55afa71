"""Long-running services, which agents run with sealed secrets and data (docs/guides/owner/services.md).

- ``methods``: the client's methods for services
- ``ledger_changes``: lists, updates and revokes them in the ledger
- ``trial_of_update``: waits until an agent has started a new version
- ``logs``: decrypts the output of its agents
- ``record``: a service as its owner sees it
- ``origin``: remembers the folder from which a service was made
- ``folder``: reads ``service.toml`` and the files next to it
- ``wheels``: checks its wheels before an update
- ``sealed_wheels``: carries large wheels as a data set, for nodes of release 0.5
- ``public_file``: what a user without membership needs to verify a service
- ``forwarding``: gives such a user a local port
"""
