"""Reads the values of a job's secrets from the owner's environment and files."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from keyquorum.cluster.files.own_keys import ProfileKeys
from keyquorum.jobs.folders.attachments.file import FolderFile
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.job.attachments import MAX_SECRET, SECRETS, Secret, write_secrets
from keyquorum_runtime.disk.files import read_bytes


def secrets_file(sources: Mapping[str, str | Path], folder: Path, own_keys: ProfileKeys) -> FolderFile:
    """A source is the name of a variable, or a path that starts at ``folder``. Raises :class:`UnavailableError`."""
    values = {}
    for name, source in sources.items():
        if isinstance(source, Path):
            value, expected = read_bytes(folder / source, f"the secret {name}", MAX_SECRET), f"bytes in {source}"
        else:
            value, expected = os.fsencode(os.environ.get(source, "")), "a value in the variable that the job names"
        if not value:
            raise UnavailableError(Reason.NOT_FOUND, f"the secret {name} is missing or empty", expected=expected)
        own_keys.require_none_in(f"the secret {name}", value)
        values[name] = Secret(value, variable=isinstance(source, str))
    return FolderFile.of(SECRETS, write_secrets(values))
