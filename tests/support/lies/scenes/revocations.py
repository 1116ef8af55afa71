"""Scenes with the operators' revocations."""

from __future__ import annotations

import hashlib

from keyquorum_core.changes.topics import Topic
from keyquorum_core.operators.bulletin import peek_bulletin
from tests.support.lies.scenes.common import (
    Changing,
    Resolving,
    command,
    says,
)
from tests.support.lies.stage import Person

_SUBJECTS = {
    **{each: each for each in ("job", "hardware", "measurement")},
    **dict.fromkeys(("worker", "owner", "policy", "roster"), "worker"),
}
"""For each target, the fact that has the form of its subjects."""


def _revocations(me: Person) -> bytes:
    """A revocation applies from its leaf on, before custodians store the list as accepted."""
    return me.stage.newest(Topic("revocations"))


def _subject(me: Person) -> None:
    digest = hashlib.sha256(me.path().name.encode()).hexdigest()
    me.facts.worker, me.facts.job = digest, "".join(chr(ord("a") + int(each, 16)) for each in digest[:25]) + "a"
    me.facts.hardware, me.facts.measurement = f"tpm2:{digest}", f"sev-snp:{digest}{digest[:32]}"


def _signed_revocation(me: Person) -> None:
    """Without ``--offline``, the command would also send the list."""
    _revoke(me)
    _subject(me)
    me.facts.last, me.facts.document = me.path(), me.path()
    me.facts.last.write_bytes(_revocations(me))
    me.run("revoke worker {worker} --reason test --unknown --offline --from {last} --out {document}")
    assert not _is_revoked(me)


def _is_revoked(me: Person) -> bool:
    envelope = _revocations(me)
    subjects = {each["subject"] for each in peek_bulletin(envelope).body["revoked"]} if envelope else set()
    return bool(subjects & {me.facts.worker, me.facts.job, me.facts.hardware, me.facts.measurement})


def _revoke(me: Person) -> None:
    _subject(me)
    me.run("revoke worker {worker} --reason test --unknown")


def _held_version(me: Person) -> int:
    document = me.client.revocations().document
    return document.version if document else 0


REVOCATIONS = [
    Changing(
        prepare=_signed_revocation,
        done=_is_revoked,
        ways={
            "revoke": lambda me: me.client.revoke(me.facts.document.read_bytes()),
            "revoke send": command("revoke send {document}"),
        },
        own=False,
    ),
    Changing(
        prepare=_subject,
        done=_is_revoked,
        ways={
            **{
                f"revoke {target}": command(f"revoke {target} {{{subject}}} --reason test --unknown")
                for target, subject in _SUBJECTS.items()
            },
        },
        own=False,
    ),
    Resolving(
        prepare=_revoke,
        change=_revoke,
        truth=lambda me: peek_bulletin(_revocations(me)).version,
        ways={"revocations": _held_version, "revoke list": command("revoke list", says("version"))},
        own=False,
    ),
]
