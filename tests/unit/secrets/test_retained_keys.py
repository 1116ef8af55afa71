"""The ciphers of one client share one limit for the keys that they keep."""

import os
from unittest.mock import Mock

from keyquorum.secrets import cipher
from keyquorum.secrets.cipher import AsyncCipher, KeyCacheLimit
from keyquorum_core.derivation import KEY_CHECK_SIZE
from keyquorum_core.release.ciphertext import SlotKey
from keyquorum_core.release.slots import SLOT_BYTES


async def test_many_ciphers_keep_no_more_than_one_and_a_busy_one_loses_its_own_keys():
    session, room = Mock(), KeyCacheLimit()
    session.profile.principal.return_value.name = "alice"
    room.limit = 30
    quiet, *busy = (AsyncCipher(session, "app", f"n{each}", ("research", ""), 3600, 0, room) for each in range(4))

    def keep(one, count):
        slots = [os.urandom(SLOT_BYTES) for _ in range(count)]
        keys = [SlotKey(bytes(32), 1, each, bytes(KEY_CHECK_SIZE), os.urandom(32)) for each in slots]
        one._opened_under = session.pinned.roster
        one._keep(keys, cipher._now() + 3600, one._reading)
        return keys[-1].encrypt(bytes(cipher.NONCE_BYTES), b"kept", b"")

    newest = {quiet: keep(quiet, 3)} | {each: keep(each, 100) for each in busy}
    assert [len(each._reading) for each in newest] == [3, 9, 9, 9]
    assert [await each.decrypt(ciphertext) for each, ciphertext in newest.items()] == [b"kept"] * 4
    busy[0].close()
    keep(quiet, 9)
    assert [len(each._reading) for each in newest] == [12, 0, 9, 9]
