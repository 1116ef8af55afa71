"""The board, on which members exchange requests to join and signed documents (docs/spec/joining.md).

- ``store``: what is on the board, and who may use it
- ``service``: the board's listener
- ``hosting``: runs the coordinator with the documents that the operators sign
"""
