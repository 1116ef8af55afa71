"""The environment of child processes."""

from __future__ import annotations

import os
import re

_SECRET = re.compile("PASSPHRASE|(^|_)PIN$", re.IGNORECASE)


def child_environment() -> dict[str, str]:
    """This process's variables without passphrases and PINs. Every child process gets these, or fewer."""
    return {name: value for name, value in os.environ.items() if not _SECRET.search(name)}
