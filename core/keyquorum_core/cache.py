"""A mapping that forgets its oldest entries, so that no caller can fill a node's memory."""

from __future__ import annotations

from collections import OrderedDict


class Cache[Key, Value](OrderedDict[Key, Value]):
    """At most ``limit`` entries. An entry becomes the newest when it is set, or read with :meth:`use`.

    It has no lock. For a function whose result depends only on its arguments, use :func:`functools.lru_cache`.
    """

    def __init__(self, limit: int) -> None:
        super().__init__()
        self._limit = limit

    def __setitem__(self, key: Key, value: Value) -> None:
        super().__setitem__(key, value)
        self.move_to_end(key)
        while len(self) > self._limit:
            self.popitem(last=False)

    def use(self, key: Key) -> Value | None:
        """Like ``get``, and the entry is then kept longest."""
        if key not in self:
            return None
        self.move_to_end(key)
        return self[key]
