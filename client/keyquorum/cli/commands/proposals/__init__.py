"""The commands for joining a cluster, and for proposing and signing its documents.

- ``inbox``: ``join`` and ``sign``
- ``plan``: ``cluster plan`` and ``cluster apply``
"""
