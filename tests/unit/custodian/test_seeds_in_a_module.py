"""The thread that releases keys never waits for a hardware module. Here the module is a stand-in."""

from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum_core.crypto.hpke import Suite
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_custodian.keys.epochs import HeldEpoch
from keyquorum_custodian.keys.seeds import TokenNeeded, _columns, _contributions, can_open

CONTEXT, RESULT = bytes(32), b"r" * 32


@pytest.fixture
def seed():
    made = Mock()
    made.token.session.ask = AsyncMock(return_value=[RESULT])
    return made


def epoch_of(seed):
    return HeldEpoch(Mock(key_id="key-1", epoch=1, suite=next(iter(Suite))), {0: seed})


@pytest.mark.parametrize(
    ("use", "expected"),
    [
        (lambda epoch, computed: _contributions(epoch, CONTEXT, computed), RESULT),
        (lambda epoch, computed: _columns(epoch, CONTEXT, [b"a" * 32, b"b" * 32], computed), RESULT * 2),
    ],
    ids=["one key", "slots"],
)
async def test_the_caller_is_told_to_let_the_module_compute(seed, use, expected):
    epoch = epoch_of(seed)
    with pytest.raises(TokenNeeded) as needed:
        use(epoch, {})
    seed.token.session.ask.assert_not_called()
    assert use(epoch, {needed.value.context: await needed.value.compute()}) == {0: expected}


@pytest.mark.parametrize("in_module", [False, True])
async def test_a_header_for_other_seeds_does_not_open(seed, in_module):
    epoch, header = epoch_of(seed if in_module else bytes(32)), Mock()
    assert await can_open(epoch, header)
    assert not await can_open(epoch, Mock(open_parts=Mock(side_effect=RefusedError(Reason.UNSEAL, "other seeds"))))
