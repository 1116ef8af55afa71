"""Joining a cluster, the operators' inbox, and ``cluster.yaml`` (docs/inbox.md).

- ``joining``: makes the keys and the profile of an owner or operator, and keeps its roster current
- ``items``: what the inbox shows
- ``decisions``: lists, signs, refuses and postpones
- ``declaration``: reads ``cluster.yaml``
- ``planning``: the documents that make the cluster match ``cluster.yaml``
"""

from keyquorum.inbox.decisions import Inbox
from keyquorum.inbox.items import Item

__all__ = ["Inbox", "Item"]
