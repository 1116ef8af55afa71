"""Stores owners' encrypted data sets, and tracks which data depends on each epoch.

- ``catalogue``: the names and headers of stored data sets
- ``kept_headers``: earlier headers that services and jobs still need
- ``blocks``: their ciphertext in the object store
- ``uses``: the jobs, services and grants that a change could stop
- ``stocks``: signed copies of the stocks of slots
- ``notices``: passes on to custodians which files depend on an epoch
"""
