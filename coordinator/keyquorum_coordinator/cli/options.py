"""The options that every command of ``keyquorum-coordinator`` shares."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

DIRECTORY_OPTION = typer.Option("--dir", help="The coordinator's folder.")
Directory = Annotated[Path, DIRECTORY_OPTION]
Json = Annotated[bool, typer.Option("--json", help="Print one JSON object, for scripts.")]
BlocksListen = Annotated[
    str, typer.Option(help="host:port for large files, or `none`. Default: port 7410; on loopback, a free one.")
]
