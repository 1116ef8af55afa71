"""Destroys wrapping keys in tokens that no sealing scheme uses: keys of an earlier scheme, or of a failed change.

A token and the keystore cannot change in one transaction. The keystore therefore has a list of keys to destroy. It
lists a new key before the token generates it, and an old key when its scheme ends. It removes a key from the list after
the token has destroyed it. If a crash leaves a key in a token, the next start or change of scheme with a login to that
token destroys it. Keys that are not in the list are never destroyed: they may belong to other keystores.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.strict_json import Fields, canonical
from keyquorum_core.errors import KeyquorumError
from keyquorum_custodian.keystore.database import RECORD, Vault, blob
from keyquorum_custodian.keystore.locked import TOKEN_KEYS, TOKEN_SEEDS
from keyquorum_custodian.keystore.records import SeedRecords
from keyquorum_custodian.keystore.sealing.record import KEY_ID_SIZE, SealingScheme, TokenKey, scheme_of, token_key_of
from keyquorum_runtime.system.logs import logger

if TYPE_CHECKING:
    from keyquorum_custodian.keystore.sealing.token import Pkcs11Token

_MAX: Final = 1 << 20
_MAX_KEYS: Final = 1024


def abandon(store: SeedRecords) -> None:
    """Destroy the keys in the token of a new keystore whose creation failed. Logs a warning for keys that remain."""
    key = token_key_of(store.sealing_record())
    if store.token is None or key is None:
        return
    try:
        if store.token_seeds is not None:
            store.token_seeds.sweep((), {(row.key_id, row.epoch) for row in store.epochs()})
        store.token.destroy_wrapping_key(key)
    except KeyquorumError as error:
        logger().warning("unused keys could not be destroyed in a token", key=key.key_id.hex(), why=error.message)


def named_leftovers(store: Vault) -> list[TokenKey]:
    """The list of keys to destroy. Raises :class:`MalformedError` if :func:`name_leftovers` did not write it."""
    rows = store.select("SELECT value FROM meta WHERE name = ?", TOKEN_KEYS)
    if not rows:
        return []
    fields, out = canonical(blob(rows[0][0]), "names of a token's keys", _MAX), []
    for value in fields.list("keys", max_items=_MAX_KEYS):
        entry = Fields(value, "name of a token's key")
        out.append(
            TokenKey(
                entry.text("token_label", max_length=32),
                entry.text("token_serial", max_length=32, allow_empty=True),
                entry.hex("key", KEY_ID_SIZE),
            )
        )
        entry.done()
    fields.done()
    return out


def name_leftovers(store: Vault, keys: Iterable[TokenKey]) -> None:
    """Replace the list of keys to destroy. Call this inside a transaction."""
    named = [
        {"key": each.key_id.hex(), "token_label": each.label, "token_serial": each.serial}
        for each in dict.fromkeys(keys)
    ]
    if named:
        store.change("INSERT OR REPLACE INTO meta VALUES (?, ?)", TOKEN_KEYS, jcs.dumps({"keys": named}))
    else:
        store.change("DELETE FROM meta WHERE name = ?", TOKEN_KEYS)


def leftover_warnings(store: Vault) -> list[str]:
    """Names the tokens in which a failed change to ``pkcs11-seeds`` may have left seeds."""
    if not _instance(store):
        return []
    return [
        f"a failed `change-lock` may have left seeds in the token {label!r}, and no erasure removes them; see"
        " docs/guides/custodian/keystore.md"
        for label in sorted({key.label for key in named_leftovers(store)})
    ]


def _instance(store: Vault) -> bytes:
    rows = store.select("SELECT value FROM meta WHERE name = ?", TOKEN_SEEDS)
    return blob(rows[0][0]) if rows else b""


def _destroy_copied_seeds(store: SeedRecords, token: Pkcs11Token, listed: TokenKey) -> None:
    from keyquorum_custodian.keystore.sealing.token_seeds import TokenSeeds

    record, instance = store.sealing_record(), _instance(store)
    in_use = token_key_of(record)
    # The token in use can have a second name, as a member of a group of modules does.
    if scheme_of(record) is SealingScheme.PKCS11_SEEDS and in_use and (token.keeps(in_use) or token.has(in_use.key_id)):
        return
    # If the listed key is gone, this may be an old copy of a keystore that has moved its seeds there since.
    if instance and token.has(listed.key_id):
        TokenSeeds.destroy_all(token, instance, store.custodian_id, store.known_epochs())


def clear_leftovers(store: SeedRecords, *tokens: Pkcs11Token | None) -> None:
    """Destroy the listed keys that are in these tokens, and first the seeds that a failed change has copied there.

    If a key cannot be destroyed, this only logs a warning, because the key opens nothing. It stays in the list. The key
    that opens the keystore now is never destroyed, even if it is in the list.
    """
    named = named_leftovers(store)
    if not named:
        return
    in_use = token_key_of(blob(store.select("SELECT value FROM meta WHERE name = ?", RECORD)[0][0]))
    left = []
    for key in named:
        token = next((each for each in tokens if each is not None and each.keeps(key)), None)
        if key == in_use:
            continue
        try:
            if token is not None:
                _destroy_copied_seeds(store, token, key)
                token.destroy_wrapping_key(key)
                continue
        except KeyquorumError as error:
            logger().warning("an unused key could not be destroyed in a token", key=key.key_id.hex(), why=error.message)
        left.append(key)
    if left != named:
        with store.transaction():
            name_leftovers(store, left)
