"""Stores the encrypted blocks of owners' wheels and image layers (docs/spec/software.md).

- ``store``: reserves, keeps and deletes blocks
- ``api``: the gRPC service, which checks who may read and write them
"""
