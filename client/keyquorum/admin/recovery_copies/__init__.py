"""Recovery copies, with which an owner or operator survives the loss of a machine or of a passphrase.

- ``writing``: collects a profile's files, and writes and verifies a copy
- ``restoring``: makes a profile from a copy
"""
