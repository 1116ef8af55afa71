"""``keyquorum version``: prints the installed version."""

from __future__ import annotations

from keyquorum.cli.ui import output
from keyquorum_runtime.terminal.wrapping import echo


def version(as_json: output.JsonOption = False) -> None:
    """Print the version."""
    from keyquorum import __version__

    if as_json:
        output.emit({"version": __version__})
    else:
        echo(f"keyquorum {__version__}")
