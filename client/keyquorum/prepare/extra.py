"""Checks that the optional packages are installed: PyArrow and NumPy for data, OpenDP for noise."""

from __future__ import annotations

from importlib.util import find_spec

from keyquorum_core.errors import Reason, UnavailableError

__all__ = ["require"]


def require(*modules: str) -> None:
    """Raises :class:`UnavailableError` (``UNSUPPORTED``) unless all modules are installed."""
    absent = [name for name in modules if find_spec(name) is None]
    if absent:
        raise UnavailableError(
            Reason.UNSUPPORTED,
            "`keyquorum prepare` needs packages that are not installed",
            expected=", ".join(modules),
            actual=f"{', '.join(absent)} missing",
            next_step="Install the extra 'prepare', as docs/guides/setup/install.md describes.",
        )
