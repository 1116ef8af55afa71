"""Scenes with encrypted files and data notices."""

from __future__ import annotations

import hashlib
import io

from tests.support.cluster import KEY
from tests.support.lies.scenes.common import (
    RESEARCH,
    Changing,
    Resolving,
    command,
    in_an_hour,
    text_file,
)
from tests.support.lies.stage import Person


def _encrypt(me: Person) -> None:
    me.facts.text, me.facts.encrypted = me.path().name, me.path()
    me.client.encrypt(KEY, text_file(me, me.facts.text), me.facts.encrypted, name=me.facts.text, **RESEARCH)


def _decrypt(me: Person) -> str:
    me.client.decrypt(me.facts.encrypted, sink := io.BytesIO())
    return sink.getvalue().decode()


def _digest(me: Person) -> None:
    me.facts.digest = hashlib.sha256(me.name.encode()).hexdigest()


def _registered(me: Person) -> None:
    _digest(me)
    me.client.data_register(KEY, 1, [me.facts.digest])


def _notice(me: Person, subject: str) -> int | None:
    query = "SELECT value FROM data_notices WHERE key_id = ? AND owner = ? AND subject = ?"
    rows = me.stage.rows(query, KEY, me.owner, subject)
    return rows[0][0] if rows else None


FILES = [
    Resolving(
        prepare=_encrypt,
        change=_encrypt,
        truth=lambda me: me.facts.text,
        ways={
            "decrypt": _decrypt,
            "data decrypt": command("data decrypt {encrypted} {out}", lambda said, out: out.read_text()),
        },
    ),
    Changing(
        prepare=_digest,
        done=lambda me: _notice(me, me.facts.digest) == 1,
        ways={
            "data_register": _registered,
            "data register": command(f"data register --digest {{digest}} --key {KEY} --epoch 1"),
        },
    ),
    Changing(
        prepare=_registered,
        done=lambda me: _notice(me, me.facts.digest) == 0,
        ways={
            "data_deregister": lambda me: me.client.data_deregister(KEY, 1, [me.facts.digest]),
            "data deregister": command(f"data deregister --digest {{digest}} --key {KEY} --epoch 1"),
        },
    ),
    Changing(
        prepare=lambda me: me.client.data_postpone(KEY, 1, 0),
        done=lambda me: bool(_notice(me, "until")),
        ways={
            "data_postpone": lambda me: me.client.data_postpone(KEY, 1, in_an_hour()),
            "data postpone": command(f"data postpone --key {KEY} --epoch 1 --for 1d"),
        },
    ),
]
