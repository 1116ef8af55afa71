"""Scenes with approvals, transfers and teams."""

from __future__ import annotations

import tomllib
from collections.abc import Iterable, Mapping
from pathlib import Path

from keyquorum_core.changes.approvals import Approval, ApprovalRequest, decision
from keyquorum_core.changes.delegations import Delegation, Delegations, delegations_topic
from keyquorum_core.changes.topics import Topic
from keyquorum_core.changes.transfers import OwnerTransfer, acceptance_topic, transfer_topic
from keyquorum_core.operators.bulletin import peek_bulletin
from tests.support.cluster import KEY
from tests.support.lies.scenes.common import (
    RESEARCH,
    Changing,
    Resolving,
    command,
    nothing,
)
from tests.support.lies.stage import Person

# -- approvals ---------------------------------------------------------------------------------------------------------


def is_asked(me: Person) -> None:
    with Person(me.stage, me.other, me.name, me.folder).connected() as other:
        me.facts.id = other.client.approval_ask(me.owner, me.name, key=KEY, **RESEARCH).digest


def _has_approved(me: Person) -> None:
    is_asked(me)
    me.client.approve(me.facts.id)


def _decision(me: Person) -> Approval | None:
    content = me.stage.newest(decision(me.facts.id, me.identity.fingerprint))
    return Approval.of(content) if content else None


def _has_asked(me: Person) -> bool:
    content = me.stage.newest(Topic(ApprovalRequest.KIND, "", me.identity))
    return bool(content) and ApprovalRequest.of(content).reason == me.name


def _shown_as_open(me: Person, records: Iterable[Mapping[str, object]]) -> bool:
    return any(each["digest"] == me.facts.id and each["state"] != "refused" for each in records)


APPROVALS = [
    Resolving(
        prepare=_has_approved,
        change=lambda me: me.client.approve(me.facts.id, refuse="no"),
        truth=lambda me: not _decision(me).refusal,
        ways={
            "approvals": lambda me: _shown_as_open(me, (each.as_dict() for each in me.client.approvals())),
            "approval list": lambda me: _shown_as_open(me, me.run("approval list")["items"]),
        },
    ),
    Changing(
        done=_has_asked,
        ways={
            "approval_ask": lambda me: me.client.approval_ask(me.other, me.name, key=KEY, **RESEARCH),
            "approval ask": lambda me: me.run(
                f"approval ask --to {me.other} --reason {{name}} --key {KEY} --classification research"
            ),
        },
    ),
    Changing(
        prepare=_has_approved,
        done=lambda me: _decision(me).refusal == "no",
        ways={"approve": lambda me: me.client.approve(me.facts.id, refuse="no")},
    ),
]


# -- transfers ---------------------------------------------------------------------------------------------------------


def _transfer(me: Person) -> OwnerTransfer | None:
    envelope = me.stage.newest(transfer_topic(me.identity.fingerprint))
    return OwnerTransfer.read(peek_bulletin(envelope)) if envelope else None


def _new_owner(me: Person) -> str:
    found = _transfer(me)
    return found.heir if found else ""


def _give(me: Person) -> None:
    me.client.transfer(me.other)


def _keep(me: Person) -> None:
    me.client.transfer_cancel()
    me.facts.heir = me.other


def _ordered_transfer(me: Person) -> None:
    _keep(me)
    me.facts.order = me.path()
    me.facts.order.write_bytes(me.client.order_transfer(me.owner, me.other))


def _be_named(me: Person) -> None:
    with Person(me.stage, me.other, me.name, me.folder).connected() as giver:
        me.facts.giver, me.facts.transfer = me.other, giver.client.transfer(me.owner).digest


def _heirs_of(transfers: Iterable[Mapping[str, object]]) -> object:
    return next((each["heir"] for each in transfers), "")


def _order(me: Person) -> tuple[str, str, str]:
    change = peek_bulletin(me.client.order_transfer(me.owner, me.other))
    found = OwnerTransfer.read(change)
    return change.replaces, found.identity.fingerprint, found.heir_fingerprint


def _given_and_kept(me: Person) -> None:
    _keep(me)
    _give(me)
    _keep(me)


def _true_order(me: Person) -> tuple[str, str, str]:
    newest = peek_bulletin(me.stage.newest(transfer_topic(me.identity.fingerprint)))
    return newest.digest, me.identity.fingerprint, Person(me.stage, me.other, "", me.folder).identity.fingerprint


TRANSFERS = [
    Resolving(prepare=_keep, change=_given_and_kept, truth=_true_order, ways={"order_transfer": _order}, own=False),
    Changing(
        prepare=_keep,
        done=lambda me: _new_owner(me) == me.other,
        ways={"transfer": _give, "identity transfer": command("identity transfer --to {heir} --yes")},
    ),
    Changing(
        prepare=_ordered_transfer,
        done=lambda me: _new_owner(me) == me.other,
        ways={
            "transfer_send": lambda me: me.client.transfer_send(me.facts.order.read_bytes()),
            "identity send": command("identity send {order}"),
        },
        own=False,
    ),
    Changing(
        prepare=_give,
        done=lambda me: not _new_owner(me),
        ways={"transfer_cancel": _keep, "identity cancel": command("identity cancel")},
    ),
    Changing(
        prepare=_be_named,
        done=lambda me: bool(me.stage.newest(acceptance_topic(me.facts.transfer))),
        ways={
            "transfer_accept": lambda me: me.client.transfer_accept(me.other),
            "identity accept": command("identity accept {giver} --yes"),
        },
    ),
    Resolving(
        prepare=_keep,
        change=_give,
        truth=_new_owner,
        ways={
            "owner": lambda me: _heirs_of(each.as_dict() for each in me.client.owner().transfers),
            "identity show": command("identity show", lambda said, out: _heirs_of(said["transfers"])),
        },
    ),
    Resolving(
        prepare=nothing,
        change=nothing,
        truth=lambda me: (me.identity.fingerprint,),
        ways={"subjects": lambda me: me.client.subjects("owner", me.owner)},
        own=False,
    ),
]


# -- teams -------------------------------------------------------------------------------------------------------------


def _delegate(me: Person) -> object:
    return me.client.team_add(me.name, until="1h", issuer="github", claims={"sub": me.path().name})


def _delegation(me: Person) -> Delegation | None:
    content = me.stage.newest(delegations_topic(me.owner, me.identity))
    return Delegations.of(content).find(me.name) if content else None


def _delegate_again(me: Person) -> None:
    me.client.team_add(me.name, until="1h", issuer=me.path().name, claims={"sub": "a"})


def _issuer_in_profile(said: dict, out: Path) -> str:
    sections = tomllib.loads(Path(said["profile"]).read_text()).values()
    return next(each["issuer"] for each in sections if isinstance(each, dict) and "issuer" in each)


TEAMS = [
    Resolving(
        prepare=_delegate,
        change=_delegate_again,
        truth=lambda me: _delegation(me).issuer,
        ways={
            "team profile": command(
                "team profile {name} --source files --login 127.0.0.1:1 --out {out}", _issuer_in_profile
            )
        },
    ),
    Changing(
        done=lambda me: _delegation(me) is not None,
        ways={
            "team_add": _delegate,
            "team add": lambda me: me.run(f"team add {{name}} --expires 1h --issuer a --claim sub={me.name}"),
        },
    ),
    Changing(
        prepare=_delegate,
        done=lambda me: _delegation(me) is None,
        ways={"team_remove": lambda me: me.client.team_remove(me.name), "team remove": command("team remove {name}")},
    ),
    Resolving(
        prepare=_delegate,
        change=_delegate,
        truth=lambda me: dict(_delegation(me).claims),
        ways={
            "team": lambda me: next(each.claims for each in me.client.team() if each.name == me.name),
            "team show": lambda me: next(
                each["claims"] for each in me.run("team show")["delegations"] if each["name"] == me.name
            ),
        },
    ),
]
