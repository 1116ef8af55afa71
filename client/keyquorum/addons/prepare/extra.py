"""Checks that the optional packages are installed: PyArrow and NumPy for data, OpenDP for noise."""

from __future__ import annotations

from importlib.util import find_spec

from keyquorum_runtime.extras import MissingExtraError


def require(*modules: str) -> None:
    """Raises :class:`UnavailableError` (``UNSUPPORTED``) unless all modules are installed."""
    if absent := [name for name in modules if find_spec(name) is None]:
        raise MissingExtraError("prepare", "`keyquorum prepare`", ", ".join(absent))
