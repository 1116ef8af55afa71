"""The board, on which members exchange requests to join and signed documents (docs/spec/joining.md).

- ``store``: stores the board's items, and checks its callers
- ``replicas``: certificates for the replicas of pools
- ``moving``: another address before the first roster
- ``service``: the board's listener
- ``hosting``: runs the coordinator with the documents that the operators sign
- ``newcomers``: tries to reach a custodian that waits for its admission
"""
