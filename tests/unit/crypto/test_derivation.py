from __future__ import annotations

import hashlib
import hmac
import json
import random
from collections.abc import Iterable
from itertools import combinations
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from keyquorum_core import derivation
from keyquorum_core.agreement import confirms
from keyquorum_core.derivation import Combiner, decode_contributions, encode_contributions
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.quorum import Custodian, Quorum
from scripts.vectors.keys import make_derivation_vectors
from tests.support.samples.quorums import committee, qualifies, quorums, subsets

REPOSITORY = Path(__file__).parents[3]
PATH = REPOSITORY / "docs" / "spec" / "vectors" / "derivation.json"
VECTORS: list[dict[str, Any]] = json.loads(PATH.read_text(encoding="utf-8"))["vectors"]
CONTEXT = derivation.context("demo", 1, "job", bytes(32))

by_name = pytest.mark.parametrize("vector", VECTORS, ids=[v["name"] for v in VECTORS])


def seeds_of(quorum: Quorum) -> dict[int, bytes]:
    return {i: hashlib.sha256(f"seed {i}".encode()).digest() for i in range(quorum.seed_count)}


class Cluster:
    """Honest answers for a quorum, and the truth about them."""

    def __init__(self, quorum: Quorum) -> None:
        self.quorum = quorum
        self.contributions = derivation.contributions(seeds_of(quorum), CONTEXT)
        self.root = derivation.root(self.contributions, CONTEXT)
        self.key_check = derivation.key_check(self.root, CONTEXT)

    def answer(self, name: str, lies: Iterable[int] = (), tale: str = "") -> dict[int, bytes]:
        """Return a custodian's answer with false values at ``lies``.

        Liars with the same ``tale`` give the same values.
        """
        out = {i: self.contributions[i] for i in self.quorum.indices_of(name)}
        return out | {i: hashlib.sha256(f"{tale} {i}".encode()).digest() for i in lies}

    def cancelling(self, name: str, first: int, second: int) -> dict[int, bytes]:
        """Two wrong values whose differences from the truth cancel in the XOR."""
        out = self.answer(name)
        return out | {i: bytes([out[i][0] ^ 5]) + out[i][1:] for i in (first, second)}

    def combiner(self, checked: bool = True) -> Combiner:
        return Combiner(self.quorum, CONTEXT, self.key_check if checked else None, check_confirmed=checked)


# Vectors


@by_name
def test_vectors_follow_from_hashlib_and_hmac_alone(vector: dict[str, Any]) -> None:
    """Written from docs/spec/derivation.md, with none of the product's code."""
    ids = sorted(c["id"] for c in vector["custodians"])
    custodians = [Custodian(c["id"], c["jurisdiction"]) for c in vector["custodians"]]
    bad = [s for s in subsets(ids) if not qualifies(vector["quorum"], custodians, s)]
    sets = [s for s in bad if not any(set(s) < set(t) for t in bad if len(t) == len(s) + 1)]
    assert [list(s) for s in sorted(sets, key=lambda s: (len(s), s))] == vector["maximal_unqualified_sets"]

    digest = hashlib.sha256()
    label = b"keyquorum/v1/context"
    digest.update(len(label).to_bytes(2, "big") + label)
    for part in (
        vector["key_id"].encode(),
        vector["epoch"].to_bytes(8, "big"),
        vector["purpose"].encode(),
        bytes.fromhex(vector["subject"]),
    ):
        digest.update(len(part).to_bytes(8, "big") + part)
    context = digest.digest()
    assert context.hex() == vector["context"]

    assert len(vector["seeds"]) == len(sets)
    contributions = [
        hmac.new(bytes.fromhex(seed), b"keyquorum/v1/contribution" + context, hashlib.sha256).digest()
        for seed in vector["seeds"]
    ]
    assert [c.hex() for c in contributions] == vector["contributions"]

    mixed = bytes(32)
    for c in contributions:
        mixed = bytes(a ^ b for a, b in zip(mixed, c, strict=True))

    def hkdf(ikm: bytes, info: bytes, length: int) -> bytes:
        prk = hmac.new(context, ikm, hashlib.sha256).digest()
        return hmac.new(prk, info + b"\x01", hashlib.sha256).digest()[:length]

    root = hkdf(mixed, b"keyquorum/v1/root", 32)
    assert root.hex() == vector["root"]
    assert hkdf(root, b"keyquorum/v1/key-check", 16).hex() == vector["key_check"]
    names = ("bundle", "result", "telemetry", "tokenize", "mapping", "projection", "data")
    keys = {name: hkdf(root, b"keyquorum/v1/" + name.encode(), 32).hex() for name in names}
    assert keys == vector["purpose_keys"]


@by_name
def test_vectors_hold_for_the_module(vector: dict[str, Any]) -> None:
    quorum = Quorum(vector["quorum"], [Custodian(c["id"], c["jurisdiction"]) for c in vector["custodians"]])
    assert [list(s) for s in quorum.maximal_unqualified_sets] == vector["maximal_unqualified_sets"]
    context = derivation.context(vector["key_id"], vector["epoch"], vector["purpose"], bytes.fromhex(vector["subject"]))
    assert context.hex() == vector["context"]
    seeds = {i: bytes.fromhex(seed) for i, seed in enumerate(vector["seeds"])}
    combiner = Combiner(quorum, context, bytes.fromhex(vector["key_check"]), check_confirmed=True)
    for name in quorum.ids:
        held = {i: seeds[i] for i in quorum.indices_of(name)}
        answer = derivation.contributions(held, context)
        assert [answer[i].hex() for i in held] == [vector["contributions"][i] for i in held]
        combiner.add(name, answer)
    key = combiner.conclude(require_confirmed=True).key
    assert key.root.hex() == vector["root"]
    assert key.key_check.hex() == vector["key_check"]
    assert {name: key.purpose_key(name).hex() for name in derivation.PURPOSES} == vector["purpose_keys"]


def test_the_vector_file_has_the_published_shape_and_is_current() -> None:
    members = ["name", "custodians", "quorum", "maximal_unqualified_sets", "seeds", "key_id", "epoch", "purpose"]
    members += ["subject", "context", "contributions", "root", "key_check", "purpose_keys"]
    assert list(json.loads(PATH.read_text(encoding="utf-8"))) == ["vectors"]
    assert all(list(vector) == members for vector in VECTORS)
    assert len(VECTORS) >= 5
    assert make_derivation_vectors.render() == PATH.read_text(encoding="utf-8")


# Primitives and encodings


@given(st.binary(min_size=1, max_size=80), st.binary(max_size=80), st.binary(max_size=40), st.integers(1, 32))
def test_hkdf_agrees_with_another_implementation(ikm: bytes, salt: bytes, info: bytes, length: int) -> None:
    expected = HKDF(SHA256(), length, salt, info).derive(ikm)
    assert derivation.hkdf_sha256(ikm, salt=salt, info=info, length=length) == expected


@given(st.dictionaries(st.integers(0, 2**32 - 1), st.binary(min_size=32, max_size=32), max_size=8))
def test_contributions_survive_encoding(values: dict[int, bytes]) -> None:
    encoded = encode_contributions(values)
    assert decode_contributions(encoded, tuple(sorted(values))) == values


def test_contribution_encoding_is_pinned() -> None:
    encoded = encode_contributions({258: b"\x02" * 32, 0: b"\x01" * 32})
    assert encoded == b"\0\0\0\0" + b"\x01" * 32 + b"\0\0\x01\x02" + b"\x02" * 32


@pytest.mark.parametrize(
    "data",
    [
        b"",
        bytes(35),
        bytes(36),
        bytes(72),
        encode_contributions({1: bytes(32), 2: bytes(32)}),
        encode_contributions({0: bytes(32), 2: bytes(32)}) + b"\0",
        encode_contributions({0: bytes(32), 1: bytes(32), 2: bytes(32)}),
        encode_contributions({2: bytes(32)}) + encode_contributions({0: bytes(32)}),
        encode_contributions({0: bytes(32)}) * 2,
    ],
)
def test_contributions_other_than_those_expected_are_malformed(data: bytes) -> None:
    with pytest.raises(MalformedError):
        decode_contributions(data, (0, 2))


def test_wrong_sizes_and_contexts_are_malformed() -> None:
    for wrong in (b"", bytes(31), bytes(33)):
        with pytest.raises(MalformedError):
            derivation.contribution(wrong, CONTEXT)
        with pytest.raises(MalformedError):
            derivation.contribution(bytes(32), wrong)
        with pytest.raises(MalformedError):
            derivation.root({0: wrong}, CONTEXT)
        with pytest.raises(MalformedError):
            encode_contributions({0: wrong})
    for arguments in (("", 1, "job"), ("k", -1, "job"), ("k", 2**64, "job"), ("k", 1, ""), ("\ud800", 1, "job")):
        with pytest.raises(MalformedError):
            derivation.context(*arguments, bytes(32))
    for incomplete in ({}, {1: bytes(32)}, {0: bytes(32), 2: bytes(32)}):
        with pytest.raises(MalformedError):
            derivation.root(incomplete, CONTEXT)
    with pytest.raises(MalformedError):
        Combiner(Quorum({"at_least": 2}, committee(3)), CONTEXT, bytes(15))


def test_every_part_of_the_context_counts() -> None:
    contexts = {
        derivation.context("demo", 1, "job", b"x"),
        derivation.context("demo1", 1, "job", b"x"),
        derivation.context("demo", 2, "job", b"x"),
        derivation.context("demo", 1, "job2", b"x"),
        derivation.context("demo", 1, "job", b"y"),
        derivation.context("demo", 1, "jobx", b""),
    }
    assert len(contexts) == 6


def test_the_public_key_check_cannot_be_asked_for_as_a_key() -> None:
    for name in ("key-check", "root", "", "Bundle", "bundle\0"):
        with pytest.raises(MalformedError):
            derivation.purpose_key(bytes(32), CONTEXT, name)


def test_a_derived_key_does_not_show_its_root() -> None:
    key = derivation.DerivedKey(CONTEXT, b"\xabsecret" + bytes(25), bytes(16))
    assert "secret" not in repr(key)


# Combining


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(quorums(max_size=5))
def test_any_quorum_derives_and_no_unqualified_set_can(quorum: Quorum) -> None:
    """G4: any quorum derives the key. A smaller set cannot, because it lacks at least one seed entirely.

    The derivation uses only symmetric cryptography, so a missing 32-byte seed leaves even a quantum computer with a
    256-bit search.
    """
    cluster = Cluster(quorum)
    for chosen in subsets(quorum.ids):
        held = {i for name in chosen for i in quorum.indices_of(name)}
        combiner = cluster.combiner()
        for name in chosen:
            combiner.add(name, cluster.answer(name))
        found = combiner.result()
        if quorum.is_qualified(chosen):
            assert held == set(range(quorum.seed_count))
            assert found is not None
            assert found.key.root == cluster.root
            assert found.blamed == found.suspected == ()
            assert found.used == chosen
        else:
            assert held != set(range(quorum.seed_count))
            assert found is None
            with pytest.raises(RefusedError) as caught:
                combiner.conclude()
            assert caught.value.reason == Reason.NO_QUORUM


@pytest.mark.slow
@settings(max_examples=120, deadline=None)
@given(st.data())
def test_wrong_answers_are_caught_and_their_authors_named(data: st.DataObject) -> None:
    """G6: any quorum suffices; a wrong answer is caught and its author named.

    Liars are any custodians without whom the rest qualifies. They lie at random, in concert (the same wrong values),
    or with differences that cancel, and leave out or add indices.
    """
    quorum = data.draw(quorums(max_size=7))
    cluster = Cluster(quorum)
    liars = data.draw(st.sets(st.sampled_from(quorum.ids)))
    honest = set(quorum.ids) - liars
    assume(quorum.is_qualified(honest))
    answers = {name: cluster.answer(name) for name in quorum.ids}
    misshapen: set[str] = set()
    cancelled = False
    for name in sorted(liars):
        held = quorum.indices_of(name)
        assume(held)
        kind = data.draw(st.sampled_from(["alone", "in concert", "cancelling", "short", "long", "size"]))
        if kind == "cancelling" and len(held) > 1:
            first, second = data.draw(st.lists(st.sampled_from(held), min_size=2, max_size=2, unique=True))
            answers[name] = cluster.cancelling(name, first, second)
            cancelled = True
        elif kind in ("short", "long", "size"):
            misshapen.add(name)
            if kind == "short":
                del answers[name][held[0]]
            elif kind == "long":
                answers[name][quorum.seed_count + 3] = bytes(32)
            else:
                answers[name][held[0]] += b"\0"
        else:
            lies = data.draw(st.sets(st.sampled_from(held), min_size=1))
            answers[name] = cluster.answer(name, lies, tale="ours" if kind == "in concert" else name)
    combiner = cluster.combiner()
    for name in data.draw(st.permutations(quorum.ids)):
        combiner.add(name, answers[name])
        early = combiner.result()
        assert early is None or early.key.root == cluster.root
    found = combiner.conclude(require_confirmed=True)
    assert found.key.root == cluster.root
    assert found.key.key_check == cluster.key_check
    assert quorum.is_qualified(found.used)
    assert misshapen <= set(found.blamed) <= liars
    assert liars <= set(found.blamed) | set(found.suspected)
    if not cancelled:
        assert set(found.used) == honest
    if not cancelled and confirms(quorum, quorum.mask(set(quorum.ids) - misshapen)):
        assert set(found.blamed) == liars
        assert found.suspected == ()


@pytest.mark.slow
@settings(max_examples=80, deadline=None)
@given(st.data())
def test_one_liar_plants_no_key_at_an_owner_who_waits_for_confirmation(data: st.DataObject) -> None:
    """Without a key check: a confirmed key is the true one, and nobody honest is blamed, whatever one liar does."""
    quorum = data.draw(quorums(max_size=6))
    cluster = Cluster(quorum)
    liar = data.draw(st.sampled_from(quorum.ids))
    held = quorum.indices_of(liar)
    assume(held)
    lies = data.draw(st.sets(st.sampled_from(held), min_size=1))
    combiner = cluster.combiner(checked=False)
    for name in data.draw(st.permutations(quorum.ids)):
        combiner.add(name, cluster.answer(name, lies if name == liar else ()))
        found = combiner.result(require_confirmed=True)
        if found is not None:
            assert found.key.root == cluster.root
        assert set(combiner.blamed) <= {liar}


def test_a_conflict_between_two_words_needs_more_answers() -> None:
    cluster = Cluster(Quorum({"at_least": 2}, committee(4)))
    a, b, c, d = cluster.quorum.ids
    combiner = cluster.combiner(checked=False)
    combiner.add(a, cluster.answer(a))
    lie = cluster.answer(b, lies=[i for i in cluster.quorum.indices_of(b) if i in cluster.quorum.indices_of(a)][:1])
    combiner.add(b, lie)
    assert combiner.result() is None
    assert "contradict each other" in combiner.missing().why
    assert combiner.missing().ask == (c, d)
    with pytest.raises(RefusedError) as caught:
        combiner.conclude()
    assert caught.value.reason == Reason.BLAME
    combiner.add(c, cluster.answer(c))
    combiner.add(d, cluster.answer(d))
    found = combiner.conclude(require_confirmed=True)
    assert found.blamed == (b,)
    assert found.key.root == cluster.root


def test_two_against_two_gives_a_key_and_blames_neither() -> None:
    """More custodians lie than the rule allows for: no proof holds, and nothing is confirmed."""
    cluster = Cluster(Quorum({"at_least": 2}, committee(5)))
    absent = cluster.quorum.ids[4]
    disputed = cluster.quorum.maximal_unqualified_sets.index((absent,))
    combiner = cluster.combiner(checked=False)
    for position, name in enumerate(cluster.quorum.ids[:4]):
        combiner.add(name, cluster.answer(name, [disputed] if position < 2 else [], tale="ours"))
    found = combiner.conclude()
    assert (found.blamed, found.confirmed, found.suspected) == ((), False, cluster.quorum.ids[:4])
    assert cluster.root in {found.key.root, *(other.root for other in found.others)}
    combiner.add(absent, cluster.answer(absent))
    assert combiner.result(require_confirmed=True) is None
    assert combiner.blamed == ()


def test_one_word_against_another_blames_nobody_even_when_only_one_of_them_can_be_spared() -> None:
    """The rest qualifies without the victim, but not without the liar. That is no reason to believe the liar."""
    rule = {
        "any_of": [
            {"at_least": 2, "of": ["liar", "z"]},
            {"at_least": 3, "of": ["victim", "w", "z"]},
        ]
    }
    cluster = Cluster(Quorum(rule, [Custodian(name, "CH") for name in ("liar", "victim", "w", "z")]))
    disputed = cluster.quorum.maximal_unqualified_sets.index(("w", "z"))
    combiner = cluster.combiner(checked=False)
    combiner.add("liar", cluster.answer("liar", [disputed]))
    combiner.add("victim", cluster.answer("victim"))
    combiner.add("z", cluster.answer("z"))
    found = combiner.conclude()
    assert (found.blamed, found.confirmed) == ((), False)
    assert found.suspected == ("liar", "victim")


def test_an_honest_custodian_is_not_suspected_for_contradicting_every_liar() -> None:
    cluster = Cluster(Quorum({"at_least": 2}, committee(5)))
    *others, bystander = cluster.quorum.ids
    disputed = cluster.quorum.maximal_unqualified_sets.index((bystander,))
    combiner = cluster.combiner()
    for name in others[:2]:
        combiner.add(name, cluster.answer(name))
    combiner.add(bystander, cluster.answer(bystander))
    for name in others[2:]:
        combiner.add(name, cluster.answer(name, [disputed], tale="ours"))
    found = combiner.conclude()
    assert (found.blamed, found.suspected) == (tuple(others[2:]), ())


def test_a_key_is_confirmed_once_a_quorum_reports_every_contribution() -> None:
    """With "3 of 5" that takes all five."""
    cluster = Cluster(Quorum({"at_least": 3}, committee(5)))
    *first, last = cluster.quorum.ids
    combiner = cluster.combiner(checked=False)
    for name in first:
        combiner.add(name, cluster.answer(name))
    unconfirmed = combiner.conclude()
    assert (unconfirmed.confirmed, unconfirmed.missing, unconfirmed.others) == (False, (last,), ())
    assert combiner.result(require_confirmed=True) is None
    assert str(combiner.missing()) == f"for 6 of 10 contributions, no quorum reported the same value; ask {last}"
    with pytest.raises(RefusedError) as caught:
        combiner.conclude(require_confirmed=True)
    assert caught.value.reason == Reason.NO_QUORUM
    combiner.add(last, cluster.answer(last))
    confirmed = combiner.conclude(require_confirmed=True)
    assert (confirmed.confirmed, confirmed.missing) == (True, ())
    assert confirmed.key == unconfirmed.key


def test_a_key_with_a_liar_excluded_still_asks_for_confirmation() -> None:
    """Five of seven must agree, and one of the first five lied."""
    cluster = Cluster(Quorum({"at_least": 3}, committee(7)))
    liar, *honest = cluster.quorum.ids
    combiner = cluster.combiner(checked=False)
    combiner.add(liar, cluster.answer(liar, cluster.quorum.indices_of(liar)))
    for name in honest[:4]:
        combiner.add(name, cluster.answer(name))
    found = combiner.conclude()
    assert (found.used, found.blamed, found.confirmed) == (tuple(honest[:4]), (liar,), False)
    assert found.missing == tuple(honest[4:])
    combiner.add(honest[4], cluster.answer(honest[4]))
    assert combiner.conclude(require_confirmed=True).key.root == cluster.root


def test_some_rules_never_confirm_a_new_key() -> None:
    """Two of four hold each seed of "3 of 4": they could have agreed on a lie."""
    cluster = Cluster(Quorum({"at_least": 3}, committee(4)))
    combiner = cluster.combiner(checked=False)
    for name in cluster.quorum.ids:
        combiner.add(name, cluster.answer(name))
    found = combiner.conclude()
    assert (found.confirmed, found.missing, found.suspected) == (False, (), ())


def test_a_wrong_key_check_gives_no_key() -> None:
    cluster = Cluster(Quorum({"at_least": 2}, committee(3)))
    combiner = Combiner(cluster.quorum, CONTEXT, bytes(16))
    for name in cluster.quorum.ids:
        combiner.add(name, cluster.answer(name))
    assert combiner.result() is None
    with pytest.raises(RefusedError, match="do not match the key check") as caught:
        combiner.conclude()
    assert caught.value.reason == Reason.BLAME


def test_a_second_different_answer_is_blamed_and_a_repeated_one_is_not() -> None:
    cluster = Cluster(Quorum({"at_least": 2}, committee(3)))
    a, b, c = cluster.quorum.ids
    combiner = cluster.combiner()
    combiner.add(a, cluster.answer(a))
    combiner.add(a, cluster.answer(a))
    assert combiner.blamed == ()
    assert combiner.missing().ask == (b, c)
    combiner.add(a, cluster.answer(a, lies=cluster.quorum.indices_of(a)[:1]))
    combiner.add(a, cluster.answer(a))
    combiner.add(b, cluster.answer(b))
    assert combiner.result() is None
    assert combiner.missing().ask == (c,)
    combiner.add(c, cluster.answer(c))
    found = combiner.conclude()
    assert (found.used, found.blamed, found.key.root) == ((b, c), (a,), cluster.root)


def test_an_answer_that_cannot_be_opened_is_blamed_with_the_reason() -> None:
    cluster = Cluster(Quorum({"at_least": 2}, committee(3)))
    combiner = cluster.combiner()
    combiner.reject(cluster.quorum.ids[0], "the sealed share does not open")
    with pytest.raises(RefusedError) as caught:
        combiner.conclude()
    assert caught.value.details == {"blamed.ch-1": "the sealed share does not open"}
    with pytest.raises(MalformedError) as unknown:
        combiner.add("nobody", {})
    assert unknown.value.reason == Reason.UNKNOWN_CUSTODIAN


def test_lies_that_cancel_neither_change_the_key_nor_pin_blame_on_the_honest() -> None:
    """A liar and an honest custodian contradict each other on two seeds nobody else reports, and both readings fit."""
    rule = {
        "include": {"custodian": "z"},
        "any_of": [{"at_least": 1, "of": ["liar", "honest"]}, {"at_least": 2, "of": ["a", "b"]}],
    }
    cluster = Cluster(Quorum(rule, [Custodian(name, "CH") for name in ("a", "b", "honest", "liar", "z")]))
    assert cluster.quorum.maximal_unqualified_sets[:2] == (("a", "z"), ("b", "z"))
    combiner = cluster.combiner()
    combiner.add("liar", cluster.cancelling("liar", 0, 1))
    combiner.add("honest", cluster.answer("honest"))
    combiner.add("z", cluster.answer("z"))
    found = combiner.conclude()
    assert found.key.root == cluster.root
    assert found.blamed == ()
    assert found.suspected == ("honest", "liar")


class Gang:
    """Less than a quorum of custodians, who lie freely: together, against each other, or with lies that cancel."""

    def __init__(self, data: st.DataObject, cluster: Cluster) -> None:
        outside = data.draw(st.sampled_from(cluster.quorum.maximal_unqualified_sets))
        self.members = data.draw(st.sets(st.sampled_from(outside))) if outside else set()
        self.answers = {name: cluster.answer(name) for name in cluster.quorum.ids}
        for name in sorted(self.members):
            for index in cluster.quorum.indices_of(name):
                change = data.draw(st.sampled_from([0, 0, 5, 6]))
                value = self.answers[name][index]
                self.answers[name][index] = bytes([value[0] ^ change]) + value[1:]


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(st.data())
def test_no_quorum_of_liars_confirms_a_lie_or_has_the_honest_blamed(data: st.DataObject) -> None:
    """This holds when the key is new, and later when its key check meets the same lies again."""
    quorum = data.draw(quorums(max_size=7))
    cluster = Cluster(quorum)
    gang = Gang(data, cluster)
    first = cluster.combiner(checked=False)
    found = None
    for name in data.draw(st.permutations(quorum.ids))[: data.draw(st.integers(0, len(quorum.ids)))]:
        first.add(name, gang.answers[name])
        found = first.result()
        heard = set(first._answers)
        assert set(first.blamed) <= gang.members
        assert found is not None or not quorum.is_qualified(heard - gang.members)
        if found is not None and quorum.is_qualified(heard - gang.members):
            assert cluster.root in {found.key.root, *(other.root for other in found.others)}
        if found is not None and found.confirmed:
            assert found.key.root == cluster.root
    if found is None:
        return
    later = Combiner(quorum, CONTEXT, found.key.key_check, check_confirmed=found.confirmed)
    for name in data.draw(st.permutations(quorum.ids)):
        later.add(name, gang.answers[name])
        assert set(later.blamed) <= gang.members
        again = later.result()
        assert again is None or again.key == found.key
        assert again is None or not again.confirmed or again.key.root == cluster.root


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(st.data())
def test_the_check_of_a_confirmed_key_has_no_honest_custodian_blamed(data: st.DataObject) -> None:
    """Not even while too few honest custodians have answered to tell a lie from the truth."""
    cluster = Cluster(data.draw(quorums(max_size=7)))
    gang = Gang(data, cluster)
    combiner = cluster.combiner()
    for name in data.draw(st.permutations(cluster.quorum.ids)):
        combiner.add(name, gang.answers[name])
        assert set(combiner.blamed) <= gang.members
        found = combiner.result()
        assert found is None or found.key.root == cluster.root
        assert found is not None or not cluster.quorum.is_qualified(set(combiner._answers) - gang.members)


@settings(max_examples=40, deadline=None)
@given(st.data())
def test_one_liar_of_three_never_keeps_a_new_key_back(data: st.DataObject) -> None:
    cluster = Cluster(Quorum({"at_least": 2}, committee(3)))
    liar = data.draw(st.sampled_from(cluster.quorum.ids))
    lies = data.draw(st.sets(st.sampled_from(cluster.quorum.indices_of(liar)), min_size=1))
    combiner = cluster.combiner(checked=False)
    for name in cluster.quorum.ids:
        combiner.add(name, cluster.answer(name, lies if name == liar else ()))
    found = combiner.conclude()
    assert not found.confirmed
    assert set(found.blamed) <= {liar}
    assert cluster.root in {found.key.root, *(other.root for other in found.others)}


@settings(max_examples=20, deadline=None)
@given(st.integers(0, 2**32))
def test_many_colluding_liars_are_searched_in_bounded_time(seed: int) -> None:
    """All but a quorum lie, in overlapping gangs made to multiply explanations."""
    chance = random.Random(seed)  # noqa: S311 - a scenario, not a secret
    ids = CROWD.quorum.ids
    liars = chance.sample(ids, 10)
    combiner = CROWD.combiner()
    for name in ids:
        lies = [i for i in CROWD.quorum.indices_of(name) if name in liars and chance.random() < 0.2]
        combiner.add(name, CROWD.answer(name, lies, tale=f"gang {i}" if (i := chance.randrange(3)) else name))
    found = combiner.conclude()
    assert found.key.root == CROWD.root
    assert set(found.blamed) <= set(liars)


CROWD = Cluster(Quorum({"at_least": 4}, committee(14)))


@pytest.mark.timeout(60)  # the search is bounded: unbounded, it would not end in a lifetime
def test_a_large_committee_with_all_but_a_quorum_lying() -> None:
    cluster = Cluster(Quorum({"at_least": 3}, [Custodian(f"c{i:02}", "CH") for i in range(24)]))
    liars = cluster.quorum.ids[3:]
    combiner = cluster.combiner()
    for name in cluster.quorum.ids:
        combiner.add(name, cluster.answer(name, cluster.quorum.indices_of(name) if name in liars else (), tale=name))
    found = combiner.conclude()
    assert found.blamed == liars
    assert found.key.root == cluster.root


def test_combinations_of_pairs_all_agree() -> None:
    """Whichever quorum answers, the key is the same."""
    cluster = Cluster(Quorum({"at_least": 2}, committee(5)))
    roots = set()
    for pair in combinations(cluster.quorum.ids, 2):
        combiner = cluster.combiner(checked=False)
        for name in pair:
            combiner.add(name, cluster.answer(name))
        roots.add(combiner.conclude().key.root)
    assert roots == {cluster.root}
