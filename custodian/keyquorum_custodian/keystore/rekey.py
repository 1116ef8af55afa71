"""Changes the scheme or secret that unseals a keystore: encrypts every value again with a new key.

The new scheme must be ready before the change: officers have their shares, or the token can be used. It first opens the
new sealing record, as the next start will. One transaction then decrypts every value with the old key, encrypts it with
the new key, and replaces the sealing record. An error or crash before the commit leaves the keystore unchanged. After
the commit, the old record and ciphertexts are overwritten in the file and its log, at the latest at the next start.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from keyquorum_core.errors import KeyquorumError, Reason, StateError, UnavailableError
from keyquorum_custodian.keystore.database import RECORD, blob
from keyquorum_custodian.keystore.locked import ATTEMPTS, TOKEN_SEEDS, UNSCRUBBED
from keyquorum_custodian.keystore.sealing.record import INSTANCE_SIZE, SealingScheme, token_key_of
from keyquorum_custodian.keystore.sealing.schemes import Wrapping, seal_key
from keyquorum_custodian.keystore.sealing.token import Pkcs11Token
from keyquorum_custodian.keystore.sealing.token_seeds import TokenSeeds
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.keystore.token_cleanup import clear_leftovers, name_leftovers, named_leftovers
from keyquorum_runtime.system.logs import logger


@dataclass(frozen=True, slots=True)
class SealedTable:
    """A table with a column ``sealed``.

    ``key`` has the columns of the primary key. ``query`` selects these columns, then the associated data of each value
    (name, key id, epoch, index; see :mod:`keyquorum_custodian.keystore.database`), then the value itself.
    """

    key: tuple[str, ...]
    query: str


_OF_CEREMONY: Final = (
    "SELECT s.ceremony_id, s.idx, s.ceremony_id, coalesce(e.key_id, c.key_id, ''), coalesce(e.epoch, c.epoch, 0),"
    " s.idx, s.sealed FROM {table} s LEFT JOIN epochs e USING (ceremony_id)"
    " LEFT JOIN ceremonies c USING (ceremony_id)"
)
SEALED_TABLES: Final = {
    "secrets": SealedTable(("name",), "SELECT name, name, '', 0, 0, sealed FROM secrets"),
    "ceremony_keys": SealedTable(
        ("ceremony_id",), "SELECT ceremony_id, ceremony_id, '', 0, 0, sealed FROM ceremony_keys"
    ),
    "parts": SealedTable(("ceremony_id", "idx"), _OF_CEREMONY.format(table="parts")),
    "seeds": SealedTable(("ceremony_id", "idx"), _OF_CEREMONY.format(table="seeds")),
    "appraisals": SealedTable(
        ("evidence_digest", "context"),
        "SELECT evidence_digest, context, lower(hex(evidence_digest)), lower(hex(context)), expires_at, 0, sealed"
        " FROM appraisals",
    ),
    "tpm_states": SealedTable(("ak",), "SELECT ak, ak, '', 0, 0, sealed FROM tpm_states"),
    "leases": SealedTable(
        ("job_id", "recipient_sha256"),
        "SELECT job_id, recipient_sha256, job_id || '/' || recipient_sha256, '', 0, 0, sealed FROM leases",
    ),
    "operator_recoveries": SealedTable(
        ("number",), "SELECT number, CAST(announced_at AS TEXT), '', 0, 0, sealed FROM operator_recoveries"
    ),
}
FOREIGN: Final = frozenset({"accusations"})
"""Tables whose ``sealed`` column has values that other custodians encrypted. They are evidence, and do not change."""


def reseal(store: Keystore, wrapping: Wrapping) -> None:
    """Change ``store`` to another scheme, or to another secret of the same scheme. The store stays open.

    Also destroys wrapping keys in tokens that the old scheme or an earlier attempt used. Raises ``STORAGE`` for a value
    that cannot be decrypted, ``UNSUPPORTED`` for an unknown table, and the errors of the scheme. After an error, the
    old scheme is still in force. After an interrupt, either can be, and the caller must close the store.
    """
    clear_leftovers(store, store.token, wrapping.token)
    old_record = store.sealing_record()
    before = token_key_of(old_record)
    kept = _seeds_after(store, wrapping)
    earlier, made = named_leftovers(store), wrapping.token_key
    if made is not None:
        with store.transaction():
            name_leftovers(store, [*earlier, made])
    kek = AESGCM.generate_key(256)
    moving = kept if kept is not store.token_seeds else None
    try:
        record = seal_key(wrapping, kek, store.custodian_id)
        _check_tables(store)
        with store.transaction():
            for table, row in _rows(store):
                into = moving if table == "seeds" else None
                store.reseal_row(AESGCM(kek), table, SEALED_TABLES[table].key, row, into)
            store.put_meta(RECORD, record)
            store.put_meta(UNSCRUBBED, b"")
            store.change("DELETE FROM meta WHERE name = ?", ATTEMPTS)
            name_leftovers(store, [*earlier, before] if before is not None else earlier)
            if moving is not None:
                moving.require_stored()
    except BaseException:
        # Ctrl-C during the commit is raised after it. The token then has the only copy of the seeds.
        if moving is not None and store.sealing_record() == old_record:
            moving.forget_new()
        _clear(store, wrapping.token)
        raise
    if moving is not None:
        moving.settle()
    old = store.take_key(AESGCM(kek), wrapping.token, kept)
    store.overwrite_deleted()
    _clear(store, old, wrapping.token)
    if old is not None and old is not wrapping.token:
        old.close()


def _clear(store: Keystore, *tokens: Pkcs11Token | None) -> None:
    try:
        clear_leftovers(store, *tokens)
    except KeyquorumError as error:
        logger().warning("unused keys could not be destroyed in a token; the next start tries again", why=error.message)


def _seeds_after(store: Keystore, wrapping: Wrapping) -> TokenSeeds | None:
    """Where the new scheme stores seeds: in a token, or None for the keystore. Raises ``STATE`` if the seeds would have
    to leave a token."""
    token, now = wrapping.token, store.token_seeds
    if now is not None and (wrapping.scheme is not SealingScheme.PKCS11_SEEDS or token is not now.token):
        if store.select("SELECT 1 FROM seeds LIMIT 1"):
            raise StateError(
                Reason.STATE,
                "the seeds are keys in the token, and cannot be exported from it",
                expected=f"scheme {SealingScheme.PKCS11_SEEDS} with the same token",
                actual=str(wrapping.scheme),
                next_step="Create a new custodian with the other scheme, and replace this one with it.",
            )
        now = None
    if wrapping.scheme is not SealingScheme.PKCS11_SEEDS or token is None or now is not None:
        return now
    instance = os.urandom(INSTANCE_SIZE)
    found = store.select("SELECT value FROM meta WHERE name = ?", TOKEN_SEEDS)
    if found:  # an earlier attempt crashed: the sweep below destroys the keys it left in the token
        instance = blob(found[0][0])
    else:
        with store.transaction():
            store.put_meta(TOKEN_SEEDS, instance)
    made = TokenSeeds(token, instance, store.custodian_id)
    made.sweep((), store.known_epochs())
    token.check_accepts_seeds()
    return made


def _check_tables(store: Keystore) -> None:
    """Raise ``UNSUPPORTED`` for an unknown table with encrypted values, which would stay encrypted with the old key."""
    found = {
        str(name)
        for (name,) in store.select(
            "SELECT m.name FROM sqlite_schema m JOIN pragma_table_info(m.name) c"
            " WHERE m.type = 'table' AND c.name = 'sealed'"
        )
    }
    unknown = found - SEALED_TABLES.keys() - FOREIGN
    if unknown:
        raise UnavailableError(
            Reason.UNSUPPORTED,
            "the keystore has encrypted tables that this release does not know; nothing was changed",
            expected=", ".join(sorted(SEALED_TABLES)),
            actual=", ".join(sorted(unknown)),
        )


def _rows(store: Keystore) -> Iterator[tuple[str, tuple[object, ...]]]:
    for table, spec in SEALED_TABLES.items():
        for row in store.select(spec.query):
            yield table, row
