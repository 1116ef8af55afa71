"""The board, on which members exchange requests to join and signed documents (docs/spec/joining.md).

- ``store``: stores the board's items, and checks its callers
- ``service``: the board's listener
- ``hosting``: runs the coordinator with the documents that the operators sign
"""
