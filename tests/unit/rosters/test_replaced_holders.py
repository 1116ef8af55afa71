"""The status counts the holders of an epoch that may have left copies of its seeds."""

from types import SimpleNamespace

import pytest

from keyquorum.admin.status.health import KeyHealth
from keyquorum.admin.status.replaced_holders import replaced_findings, with_replaced

THREE_OF_FIVE = SimpleNamespace(ids=tuple("abcde"), is_qualified=lambda names: len(set(names)) >= 3)


def roster(version, custodians):
    """Each custodian is its id and the number of its keys."""
    listed = [SimpleNamespace(id=each[0], identity=SimpleNamespace(fingerprint=each)) for each in custodians.split()]
    return SimpleNamespace(version=version, digest=f"roster {version}", custodians=listed)


ROSTERS = [
    roster(1, "a1 b1 c1 d1 e1"),
    roster(2, "a2 b1 c1 d1 e1"),
    roster(3, "a3 c1 d1 e1 f1"),
    roster(4, "a3 b1 c2 d1 e1"),
]


def epoch(number, made_under, state="retired", canary=False):
    policy = SimpleNamespace(canary=canary)
    record = SimpleNamespace(roster_digest=f"roster {made_under}", quorum=THREE_OF_FIVE, policy=policy)
    return KeyHealth("demo", number, state, 0, 0, record, None, {}, None, verified=True)


def under(version, *keys, first=1):
    return with_replaced(keys, ROSTERS[version - 1], {each.digest: each for each in ROSTERS[first - 1 : version - 1]})


@pytest.mark.parametrize(
    ("made_under", "version", "replaced"),
    [(1, 1, ""), (1, 2, "a"), (2, 2, ""), (1, 3, "ab"), (1, 4, "abc"), (2, 4, "abc"), (4, 4, "")],
)
def test_a_holder_counts_once_it_has_left_or_has_new_keys(made_under, version, replaced):
    (key,) = under(version, epoch(1, made_under))
    assert key.replaced == tuple(replaced)


def test_an_epoch_of_an_unknown_roster_counts_from_the_first_known_one():
    assert under(2, epoch(1, 1), first=2)[0].replaced == ()
    assert under(3, epoch(1, 1), first=2)[0].replaced == ("a", "b")


def test_the_warning_comes_one_custodian_before_a_quorum():
    keys = epoch(2, 1, "active"), epoch(1, 1)
    assert list(replaced_findings(under(2, *keys))) == []
    (finding,) = replaced_findings(under(3, *keys))
    assert (finding.critical, finding.about) == (False, "demo epoch 1, 2")
    assert finding.text.startswith("old copies of a, b and one more custodian could decrypt it. ")
    assert "`keyquorum key rotate demo`, then owners' `keyquorum data rewrap --all --key demo`" in finding.text
    assert finding.text.endswith("`keyquorum key destroy demo --epoch 1 --inbox` for each epoch")


def test_a_quorum_of_old_copies_is_named_but_not_for_a_canary():
    (finding,) = replaced_findings(under(4, epoch(1, 1), epoch(2, 4, "active"), epoch(3, 1, canary=True)))
    assert finding.about == "demo epoch 1"
    assert finding.text.startswith("old copies of a, b, c could decrypt it. Move its data with owners' ")
