"""Keeps the random samples of calls from repeating. ``inherited.generators`` is the job's side."""

from __future__ import annotations

import logging
import os
import sys
from typing import Final

from keyquorum.executor.inherited.generators import state_of
from keyquorum_core.cache import Cache
from keyquorum_core.errors import Reason, StateError

_LOG = logging.getLogger("keyquorum")
_TOKEN_BYTES: Final = 8
_REMEMBERED: Final = 4096
_tokens: Cache[tuple[int, bytes], tuple[bytes, object]] = Cache(_REMEMBERED)
"""It keeps each generator, so that no other gets its id."""
_continued: dict[str, object] = {}
"""The states of the global generators that executors have last continued."""


def token_of(generator: object) -> bytes:
    key = id(generator), state_of(generator)
    _tokens[key] = entry = _tokens.get(key) or (os.urandom(_TOKEN_BYTES), generator)
    return entry[0]


def seeded_states() -> dict[str, object]:
    """The states of NumPy's and PyTorch's global generators, if the caller has given them a seed.

    They are built-in values, because a job need not have these libraries."""
    states: dict[str, object] = {}
    numpy_random, torch = sys.modules.get("numpy.random"), sys.modules.get("torch")
    source = getattr(numpy_random, "get_bit_generator", lambda: None)()
    # `numpy.random.seed` removes the seed sequence.
    if numpy_random is not None and type(source).__name__ == "MT19937" and getattr(source, "seed_seq", True) is None:
        name, key, *position = numpy_random.get_state()
        states["numpy"] = name, key.tolist(), *position
    if torch is not None and torch.initial_seed() < 1 << 32:  # its own seeds have more bits
        states["torch"] = torch.initial_seed(), torch.get_rng_state().tolist()
    # This is no error, because it looks the same as a caller that has set the seed again in order to repeat a run.
    for library in [library for library, state in states.items() if _continued.get(library) == state]:
        _LOG.warning(
            "warning: this executor repeats the previous one's samples, unless you give %s a new seed", library
        )
    _continued.update(states)
    return states


class DrawnSamples:
    def __init__(self) -> None:
        self._calls: Cache[bytes, object] = Cache(_REMEMBERED)

    def note(self, tokens: bytes, call: object) -> None:
        """Raises :class:`StateError` if another call than ``call`` has drawn from one of these generators."""
        for start in range(0, len(tokens), _TOKEN_BYTES):
            token = tokens[start : start + _TOKEN_BYTES]
            if self._calls.get(token, call) != call:
                raise StateError(
                    Reason.STATE,
                    "this call has repeated the random samples of another one, because both have copied one generator",
                    next_step="Create the generator in the call or in the initializer, or give each call its own."
                    " If one of `modules` creates it without a seed, name it in `per_machine`.",
                )
            self._calls[token] = call
