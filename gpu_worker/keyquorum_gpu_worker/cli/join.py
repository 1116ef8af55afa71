"""``keyquorum-worker join``: asks a cluster to admit this machine as a worker."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated

import typer

from keyquorum_protos.wire.refusals import refusals

__all__ = ["join"]


def join(
    link: Annotated[str, typer.Argument(help="The link from the coordinator's operator.")],
    directory: Annotated[Path, typer.Option("--dir", help="The worker's folder.", file_okay=False)],
    name: Annotated[str, typer.Option(help="The worker's name, for example gpu-1.")],
    evidence: Annotated[
        str,
        typer.Option(
            help="sev-snp, nitro, development (a simulated chip that proves nothing), or a TOML file with the evidence"
            " sections for worker.toml."
        ),
    ],
    words: Annotated[str, typer.Option(help="The words that an operator read to you. Default: a prompt.")] = "",
    no_start: Annotated[bool, typer.Option("--no-start", help="End after the approval. Use `run` later.")] = False,
) -> None:
    """Ask the operators to admit this worker, wait for them, and take jobs.

    You can repeat the command: an existing worker keeps its key and its
    configuration.
    """
    from keyquorum_gpu_worker.enrolment.joining import join_cluster

    with refusals():
        join_cluster(link, directory, name, evidence, words)
    if not no_start:
        command = [sys.executable, "-P", "-m", "keyquorum_gpu_worker.cli", "run", "--dir", str(directory)]
        os.execv(sys.executable, command)  # noqa: S606 - the same interpreter, without the threads of gRPC
