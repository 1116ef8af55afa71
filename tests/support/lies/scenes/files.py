"""Scenes with encrypted files and data notices."""

from __future__ import annotations

import hashlib
import io
import shutil

from keyquorum.data.encryption import read_header
from tests.support.cluster import KEY
from tests.support.lies.scenes.common import (
    RESEARCH,
    Changing,
    Resolving,
    command,
    in_an_hour,
    new_key,
    rotate,
    text_file,
)
from tests.support.lies.stage import Person


def encrypt(me: Person) -> None:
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


def under_a_data_key(me: Person) -> None:
    me.facts.text, me.facts.encrypted = me.path().name, me.path()
    with me.client.data_key(KEY, name=me.facts.text, **RESEARCH) as key:
        key.encrypt(text_file(me, me.facts.text), me.facts.encrypted)


def _unconfirmed(me: Person) -> None:
    with me.stage.liar.without_shares_of("is-1"):
        under_a_data_key(me)
    assert not read_header(me.facts.encrypted).confirmed


def _is_confirmed(me: Person) -> bool:
    """The key that all custodians give opens the file."""
    return read_header(me.facts.encrypted).confirmed and _decrypt(me) == me.facts.text


def _table(me: Person, key: str = KEY) -> None:
    me.facts.text = me.path().name
    me.facts.table, me.facts.pipeline = me.path().with_suffix(".csv"), me.path().with_suffix(".toml")
    me.facts.table.write_text(f"who\n{me.facts.text}\n")
    keys = f'[keys]\nkey = "{key}"\nclassification = "research"'
    me.facts.pipeline.write_text(f'name = "{me.name}"\n{keys}\n[columns.who]\ndo = "tokenize"\n')


def _table_with_key(me: Person) -> None:
    new_key(me)
    _table(me, me.name)


def _tokens(me: Person) -> str:
    me.facts.tokens, me.facts.mapping = me.path().with_suffix(".csv"), me.path()
    # A machine that remembers a run before the rotation would refuse the new tokens.
    shutil.rmtree(me.client.profile.state_dir / "verified", ignore_errors=True)
    me.run("prepare run {pipeline} {table} {tokens} --mapping {mapping}")
    return me.facts.tokens.read_text()


def _tokenized(me: Person) -> None:
    _table(me)
    _tokens(me)


FILES = [
    Changing(
        prepare=_unconfirmed,
        done=_is_confirmed,
        ways={
            "confirm": lambda me: me.client.confirm(me.facts.encrypted),
            "data confirm": command("data confirm {encrypted}"),
        },
    ),
    Resolving(prepare=_table_with_key, change=rotate, truth=_tokens, ways={"prepare run": _tokens}, own=False),
    Resolving(
        prepare=_tokenized,
        change=_tokenized,
        truth=lambda me: me.facts.text,
        ways={
            "prepare detokenize": command(
                "prepare detokenize {tokens} {out}.csv --mapping {mapping} --column who",
                lambda said, out: out.with_suffix(".csv").read_text().split()[1].strip('"'),
            )
        },
    ),
    Resolving(
        prepare=encrypt,
        change=encrypt,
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
            "data postpone": command(f"data postpone --key {KEY} --epoch 1 --expires 1d"),
        },
    ),
]
