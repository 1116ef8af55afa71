"""Scenes with data sets and grants."""

from __future__ import annotations

import keyquorum
from keyquorum_core.changes.owners import (
    DataSetValue,
    ended,
)
from keyquorum_core.changes.topics import Topic
from tests.support.cluster import KEY
from tests.support.lies.scenes.common import (
    RESEARCH,
    Changing,
    Harmless,
    Resolving,
    command,
    job_folder,
    new_key,
    printed,
    rotate,
    says,
    text_file,
)
from tests.support.lies.stage import Person


def _seal(me: Person, key: str = KEY) -> None:
    me.facts.sealed = me.path()
    owner = {"identity": me.stage.layout.root / f"{me.owner}.key.json", "passphrase": me.passphrase}
    source, to = text_file(me, me.facts.sealed.name), me.client.key_export(key)
    me.facts.digest = keyquorum.seal(source, me.facts.sealed, to=to, name=me.name, **RESEARCH, **owner).digest


def push(me: Person) -> None:
    _seal(me)
    me.client.data_push(me.facts.sealed)


def _replace(me: Person) -> None:
    me.client.data_remove(me.name)
    push(me)


def _data_set(me: Person) -> DataSetValue | None:
    content = me.stage.newest(Topic(DataSetValue.KIND, f"{me.owner}/{me.name}", me.identity))
    return DataSetValue.of(content) if content else None


def _meaning(me: Person) -> str:
    value = _data_set(me)
    return value.digest if value else ""


def _grant(me: Person) -> None:
    me.facts.to = me.other
    me.facts.grant = me.client.grant_create(me.name, to=me.other, until="1h", unrestricted=True).id


def granted(me: Person) -> None:
    push(me)
    _grant(me)


def _granted_and_replaced(me: Person) -> None:
    """The liar hears how a grant for the earlier data set of this name succeeds."""
    granted(me)
    _replace(me)


def _is_granted(me: Person) -> bool:
    value = _data_set(me)
    if value is None or value.digest != me.facts.digest or not value.grants:
        return False
    listed = [each.grant for each in me.client.grants() if each.id in value.ids]
    return all(each.data_sha256 == me.facts.digest for each in listed)


def as_other(me: Person) -> Person:
    return Person(me.stage, me.other, me.name, me.folder)


def make_room(me: Person) -> None:
    """Withdraws the requests that earlier scenes have left waiting. An owner can have only a few."""
    for each in me.client.grant_reviews():
        if (each.kind, each.sender, each.state) == ("request", me.owner, "waiting"):
            me.client.grant_withdraw(each.id)


def requested(me: Person) -> None:
    push(me)
    with as_other(me).connected() as other:
        make_room(other)
        data = f"{me.owner}/{me.name}"
        keys = me.stage.layout.root / f"{me.owner}.pub.json"
        folder = job_folder(me, f'[data]\n"{data}" = "/data/set"')
        me.facts.request = other.client.grant_request(data, folder, identity=keys).id
    with me.client.grant_review(me.facts.request) as review:
        me.facts.reviewed = review.digest


def _pushed_under_an_old_epoch(me: Person) -> None:
    new_key(me)
    _seal(me, me.name)
    me.client.data_push(me.facts.sealed)
    rotate(me)


def _is_rewrapped(me: Person) -> bool:
    """Custodians keep the new epoch for the data set."""
    return bool(me.stage.rows("SELECT 1 FROM data_notices WHERE key_id = ? AND epoch = 2 AND value = 1", me.name))


def _requested_again(me: Person) -> None:
    me.client.data_remove(me.name)
    requested(me)


def _review(me: Person) -> str:
    with me.client.grant_review(me.facts.request) as review:
        return review.digest


DATA_SETS = [
    Resolving(
        prepare=requested, change=_requested_again, truth=lambda me: me.facts.reviewed, ways={"grant_review": _review}
    ),
    Changing(
        prepare=_seal,
        done=lambda me: _meaning(me) == me.facts.digest,
        ways={
            "data_push": lambda me: me.client.data_push(me.facts.sealed),
            "data push": command("data push {sealed}"),
        },
    ),
    Changing(
        prepare=push,
        done=lambda me: _data_set(me) is not None and not _meaning(me),
        ways={
            "data_remove": lambda me: me.client.data_remove(me.name),
            "data remove": command("data remove {name} --yes"),
        },
    ),
    Changing(
        prepare=_pushed_under_an_old_epoch,
        done=_is_rewrapped,
        ways={"data_rewrap": lambda me: me.client.data_rewrap(me.name)},
        own=False,
    ),
    Harmless(
        prepare=new_key,
        ways={
            "data_migrate": lambda me: me.client.data_migrate(me.name),
            "data migrate": printed("data migrate --key {name} --timeout 1s"),
        },
        own=False,
    ),
    Resolving(
        prepare=push,
        change=_replace,
        truth=_meaning,
        ways={
            "data_set": lambda me: me.client.data_set(me.name).digest,
            "data_pull": lambda me: me.client.data_pull(me.name, me.path()).digest,
            "data pull": command("data pull {name} {out}", says("digest")),
            "data show": command("data show {name}", says("digest")),
        },
    ),
    Changing(
        prepare=_granted_and_replaced,
        done=_is_granted,
        ways={
            "grant_create": _grant,
            "grant create": command("grant create {name} --to {to} --expires 1h --unrestricted"),
        },
    ),
    Changing(
        prepare=requested,
        done=_is_granted,
        ways={
            "grant_approve": lambda me: me.client.grant_approve(me.facts.request, me.facts.reviewed),
            "grant review": command("grant review {request} --approve {reviewed}"),
        },
    ),
    Changing(
        prepare=granted,
        done=lambda me: bool(me.stage.newest(ended(me.identity, me.facts.grant))),
        ways={
            "grant_revoke": lambda me: me.client.grant_revoke(me.facts.grant),
            "grant revoke": command("grant revoke {grant}"),
        },
    ),
]
