"""Further quotes of a known TPM get exactly the result of a full verification."""

import pytest

from keyquorum_core.attestation.tpm2.verify import Tpm2Evidence, verify, verify_parsed
from keyquorum_core.errors import KeyquorumError
from tests.support.machines.soft_tpm import PCRS, QuoteFields, evidence, soft_key

pytestmark = pytest.mark.slow


def outcome(check, data):
    try:
        return check(data)
    except KeyquorumError as error:
        return str(error)


@pytest.mark.parametrize("kind", ["rsa", "p256"])
def test_the_result_does_not_depend_on_earlier_quotes(kind):
    changes = [
        {"extra_data": b"x" * 32, "clock": 7},
        {"extra_data": b""},
        {"reset_count": 6},
        {"safe": 2},
        {"magic": 1},
    ]
    changes += [{"type": 0x8017}, {"pcrs": PCRS | {4: bytes(32)}}, {"selections": (("sha256", (0, 4, 8)),)}]
    later = [evidence(soft_key(kind), QuoteFields(**each), pcrs=PCRS).to_bytes() for each in changes]
    first, good = evidence(soft_key(kind)).to_bytes(), later[0]
    assert verify(first).pcrs is verify(good).pcrs  # they were not parsed again
    for at in range(good.index(b'"quote"'), len(good)):
        later += [good[:at], good[:at] + b" " + good[at:], good[:at] + bytes([good[at] ^ 1]) + good[at + 1 :]]
    for each in later:
        verify(first)
        assert outcome(verify, each) == outcome(lambda data: verify_parsed(Tpm2Evidence.parse(data)), each)
