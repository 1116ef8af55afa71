"""Tests that the quick forms of some checks refuse exactly what the plain forms refuse."""

from __future__ import annotations

import base64
import itertools

import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from keyquorum_core.crypto import hpke
from keyquorum_core.crypto.signing import Identity, open_multi, sign_many
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason
from keyquorum_core.ledger.verifier_keys import decode_base64

P = 2**255 - 19


def accepted(call, *arguments, **options) -> bool:
    try:
        call(*arguments, **options)
    except (MalformedError, ValueError):
        return False
    return True


@pytest.mark.slow
def test_only_canonical_base64_is_accepted() -> None:
    for length in range(1, 7):
        for letters in itertools.product("AB=\né", repeat=length):
            for text in ("".join(letters), "QUJD" + "".join(letters), "".join(letters) + "QQ=="):
                wanted = accepted(base64.b64decode, text) and base64.b64encode(base64.b64decode(text)).decode() == text
                assert accepted(Fields({"a": text}, "it").base64, "a") is wanted, text
                assert accepted(decode_base64, text, "it") is wanted, text


def test_the_points_of_small_order_are_those_that_give_no_secret() -> None:
    public, mine = hpke.RecipientKey.generate().public, X25519PrivateKey.generate()
    assert len(hpke._SMALL_ORDER_U) == 5
    for u in (*hpke._SMALL_ORDER_U, P, P + 1, P + 2, 2, 9, P - 2):
        for point in (u.to_bytes(32, "little"), (u | 1 << 255).to_bytes(32, "little")):
            usable = accepted(mine.exchange, X25519PublicKey.from_public_bytes(point))
            assert usable is (u % P not in hpke._SMALL_ORDER_U)
            assert accepted(hpke.check_public, public[:-32] + point) is usable


def test_a_verified_envelope_is_judged_again_for_other_signers_or_another_threshold() -> None:
    one, two, other = (Identity.generate() for _ in range(3))
    envelope, known = sign_many([one], "text/plain", b"it"), {"one": one.public, "two": two.public}
    assert open_multi(envelope, "text/plain", known, 1, "it") == (b"it", ("one",))
    for changed, signers, threshold, reason in (
        (envelope, known, 2, Reason.SIGNATURE_MISSING),
        (envelope, {**known, "one": other.public}, 1, Reason.SIGNATURE),
        (envelope.replace(base64.b64encode(b"it"), base64.b64encode(b"is"), 1), known, 1, Reason.SIGNATURE),
    ):
        with pytest.raises(KeyquorumError, match="the thing") as caught:
            open_multi(changed, "text/plain", signers, threshold, "the thing")
        assert caught.value.reason is reason
