"""Creates, rotates, repairs and destroys the cluster's keys.

- ``ceremonies``: orders ceremonies, and follows them
- ``dependents``: lists the data that depends on an epoch
- ``methods``: the client's methods that read keys
- ``orders``: reads and signs orders that need several operators
- ``outcomes``: asks the custodians what became of a ceremony
"""
