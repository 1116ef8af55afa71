"""The targets of ``make fuzz`` in the normal suite: whatever the bytes, a parser returns or raises a typed error."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.fuzz.table import TARGETS
from tests.fuzz.target import Target

NOISE = st.binary(max_size=300)


@pytest.mark.parametrize("target", TARGETS.values(), ids=TARGETS)
def test_a_target_takes_its_seed_and_refuses_it_cut_short(target: Target) -> None:
    seeds = list(target.seeds())
    assert target.accepts(seeds[0])
    assert all(len(each) <= target.max_length for each in seeds)
    for data in (b"", b"\x00", b"\x01" + bytes(64), seeds[0][:-1], seeds[0] + b"\xff" * 9, b"\xff" * 300):
        target.accepts(data)  # raises any exception that is not a typed error


@pytest.mark.slow
@pytest.mark.parametrize("target", TARGETS.values(), ids=TARGETS)
def test_random_bytes_and_changed_seeds_raise_only_our_errors(target: Target) -> None:
    seeds = list(target.seeds())

    @settings(max_examples=target.examples, deadline=None)
    @given(NOISE, st.sampled_from(seeds), st.data())
    def parse(noise: bytes, seed: bytes, data: st.DataObject) -> None:
        at = data.draw(st.integers(0, len(seed)))
        target.accepts(noise)
        target.accepts(seed[:at] + noise[: data.draw(st.integers(0, 9))] + seed[at + data.draw(st.integers(0, 9)) :])
        # With the second place before the first, a piece comes twice. Otherwise it is left out.
        other = data.draw(st.sampled_from((at, len(seed))) | st.integers(0, len(seed)))
        target.accepts(seed[:at] + data.draw(st.sampled_from((b"", noise))) + seed[other:])

    parse()
