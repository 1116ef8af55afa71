"""Revocations that are ordered more than once."""

import asyncio
from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

from keyquorum.admin.revocations import lists
from keyquorum.cluster.profile import load_profile
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.boards.founded import key_of


def run(scene, patch, who, newest, held, signers, *words):
    """The real command and fetch. Only the ledger's list ``newest`` is confirmed; the coordinator shows ``held``."""
    reading = Mock(content=lambda _: newest.envelope, statements=Mock(newest=lambda _: newest))
    patch.setattr(lists, "ClusterChanges", lambda *_: Mock(ask=AsyncMock(return_value=reading)))
    patch.setattr(lists, "_stated", lambda held, *_: held)
    patch.setattr(lists.HeldRevocations, "is_confirmed", property(lambda x: x.document.digest == newest.digest))
    answer = pb.RevocationsState(document=sign_bulletin(held, [key_of(scene, each) for each in signers]))
    scene.inbox(who).view()
    profile = load_profile(scene.root / who / "profile.toml")
    client = Mock(revocations=lambda: asyncio.run(lists.fetch(Mock(unary=AsyncMock(return_value=answer)), profile)))
    client.revoke.side_effect = UnavailableError(Reason.UNAVAILABLE, "the coordinator keeps the list")
    patch.setattr("keyquorum.cli.ui.output.client_of", lambda *_: nullcontext(client))
    return scene.client(who, "revoke", *words, "--reason", "probe", "--unknown")


def in_use(scene):
    scene.deliver("ch-1")
    with scene.custodian("ch-1") as node:
        return node.revocations.current()
