"""Opens an owner's data from the custodians' backups, without a cluster (docs/guides/incidents/no-cluster.md).

- ``folder``: writes the request, and opens the data with the answers
- ``locked_items``: one piece of data that waits for its key
- ``files``: recognises encrypted files
- ``small_secrets``: small secrets, also the gateway's
- ``age_file``: reads a file of age
- ``derived``: derived keys, and the mappings of tokens
- ``store``: data sets and results in a copy of the coordinator's store
"""
