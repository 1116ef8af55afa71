"""Gets a model from Hugging Face with the user's own ``hf`` command, and so with its login, mirror and cache."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from keyquorum_core.errors import MalformedError, Reason, UnavailableError

_SCHEME: Final = "hf:/"  # a Path drops the second slash
_MODEL: Final = re.compile(r"hf://?(\w[\w.-]*/\w[\w.-]*)(?:@(\w[\w./-]*))?")
_QUIET: Final = {"HF_HUB_DISABLE_TELEMETRY": "1", "HF_HUB_DISABLE_UPDATE_CHECK": "1"}


def is_on_hub(source: str | os.PathLike[str]) -> bool:
    return Path(source).as_posix().startswith(_SCHEME)


def download_snapshot(source: Path, include: Sequence[str]) -> Path:
    """The folder of ``hf://OWNER/MODEL[@REVISION]`` in the user's cache. ``include`` has patterns of files' names.

    The folder also has the files of that revision that were downloaded earlier."""
    if (model := _MODEL.fullmatch(source.as_posix())) is None:
        raise MalformedError(Reason.MALFORMED, "invalid address of a model", expected="hf://OWNER/MODEL[@REVISION]")
    if (program := shutil.which("hf")) is None:
        step = "Install it with `uv tool install huggingface_hub`, or push a folder."
        raise UnavailableError(Reason.NOT_FOUND, "Hugging Face's command `hf` is missing", next_step=step)
    options = [f"--revision={model[2] or 'main'}", *(f"--include={pattern}" for pattern in include)]
    variables = _QUIET | {name: value for name, value in os.environ.items() if not name.startswith("KEYQUORUM_")}
    done = subprocess.run(
        [program, "download", model[1], "--quiet", *options], env=variables, stdout=subprocess.PIPE, check=False
    )
    if done.returncode:  # it has printed the cause
        step = "Check the model's name and revision. A gated model needs `hf auth login`."
        raise UnavailableError(Reason.UNAVAILABLE, f"`hf` could not download {model[1]}", next_step=step)
    snapshot = Path(os.fsdecode(done.stdout.strip()))
    if not (snapshot.is_absolute() and snapshot.is_dir() and any(snapshot.iterdir())):
        raise UnavailableError(Reason.NOT_FOUND, f"no file of {model[1]} was downloaded", next_step="Check --include.")
    return snapshot
