"""Notices when a call draws from a copy of the caller's random generator.

At home, a generator advances from call to call. Its copies all start from one state, so their samples would repeat.
The caller therefore gives all copies of one generator in one state the same token, and accepts only one call that draws
from them.
"""

from __future__ import annotations

import hashlib
import pickle
import sys
from typing import Any, NamedTuple

_TYPES = {"random": "Random", "numpy.random": "BitGenerator", "torch": "Generator"}


class _Copy(NamedTuple):
    generator: object
    token: bytes
    state: bytes
    is_variable: bool


_unused: list[_Copy] = []


def generator_types() -> tuple[Any, ...]:
    return tuple(getattr(sys.modules.get(module), name, ()) for module, name in _TYPES.items())


def state_of(generator: Any) -> bytes:
    """The pickle of a generator of PyTorch has a memory address, so it is no use here."""
    state = generator.get_state().tolist() if hasattr(generator, "get_state") else generator.__reduce__()[2:]
    return hashlib.sha256(pickle.dumps(state)).digest()


def restore(generator: Any, sent: tuple[object, bytes, bool]) -> None:
    state, token, is_variable = sent
    generator.__setstate__(state)
    _unused.append(_Copy(generator, token, state_of(generator), is_variable))


def take_drawn() -> bytes:
    """The tokens of the copies that have been drawn from for the first time."""
    drawn = [copy for copy in _unused if state_of(copy.generator) != copy.state]
    _unused[:] = [copy for copy in _unused if copy.is_variable and not any(copy is other for other in drawn)]
    return b"".join(copy.token for copy in drawn)
