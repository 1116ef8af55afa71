"""Lets members join a cluster, and operators sign its documents and apply ``cluster.yaml``.

See docs/guides/operator/inbox.md.

- ``joining``: makes the keys and the profile of an owner or operator, and keeps its roster current
- ``custodians``: which changes are in force, by the custodians' statements
- ``holdings``: the keys, data, grants, services and jobs that exist
- ``rules``: the operators' documents as one value, before or after a change
- ``effects``: what a change does to one thing, as a record and as lines
- ``consequences``: what a change would do to the holdings
- ``items``: the items in the inbox
- ``inbox``: lists, signs, refuses and postpones
- ``rival_rosters``: refuses to sign a second roster of one version
- ``own_proposals``: warns when a signed proposal has left the board
- ``cluster_file``: declares the settings in ``cluster.yaml``
- ``declaration``: reads ``cluster.yaml``
- ``planning``: the documents that make the cluster match ``cluster.yaml``
- ``mixed_plans``: warns of a plan that both restricts and permits
- ``replaced_requests``: keeps the requests whose keys were replaced out of a plan
- ``completion``: what must follow the signatures, such as the renewal of keys
- ``coordinator_replacement``: admits the coordinator that replaces a lost one, and moves a profile to it
- ``newcomers``: the check that the coordinator reaches the new custodians that a rule needs
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from keyquorum.admin.proposals.inbox import Inbox
    from keyquorum.admin.proposals.items import Item

__all__ = ["Inbox", "Item"]

_HOMES = {"Inbox": "inbox", "Item": "items"}  # loaded when asked for: each command of a member needs ``joining``


def __getattr__(name: str) -> object:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_HOMES[name]}"), name)
