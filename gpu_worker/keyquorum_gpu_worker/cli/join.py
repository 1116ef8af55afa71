"""``keyquorum-worker join``: asks a cluster to admit this machine as a worker."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated

import typer

from keyquorum_runtime.terminal.refusals import refusals


def join(
    directory: Annotated[Path, typer.Option("--dir", help="The worker's folder.", file_okay=False)],
    name: Annotated[str, typer.Option(help="The worker's name, for example gpu-1.")],
    evidence: Annotated[
        str,
        typer.Option(
            help="sev-snp, nitro, development (a simulated chip that proves nothing), or a TOML file with the evidence"
            " sections for worker.toml."
        ),
    ],
    link: Annotated[
        str, typer.Argument(help="The link from the coordinator's admin. Not needed with --pool-secret.")
    ] = "",
    words: Annotated[
        str, typer.Option(help="The fingerprint phrase that an operator read to you. Default: a prompt.")
    ] = "",
    no_start: Annotated[bool, typer.Option("--no-start", help="Exit after the approval. Use `run` later.")] = False,
    pool: Annotated[
        bool,
        typer.Option(
            "--pool", help="Request admission for a whole pool of workers, write its secret to DIR/secret, and exit."
        ),
    ] = False,
    pool_secret: Annotated[
        Path | None, typer.Option(help="Join as the replica POOL-NUMBER with this folder, without a telephone call.")
    ] = None,
) -> None:
    """Ask the operators to admit this worker, wait for them, and take jobs.

    You can repeat the command: an existing worker keeps its key and its
    configuration.
    """
    from keyquorum_gpu_worker.enrolment.joining import join_cluster
    from keyquorum_gpu_worker.enrolment.pools import join_as_pool, join_as_replica

    if pool_secret is not None and (pool or words):
        raise typer.BadParameter("cannot be used together with --pool or --words", param_hint="--pool-secret")
    if pool_secret is None and not link:
        raise typer.BadParameter("give the coordinator's link, or --pool-secret", param_hint="LINK")
    with refusals():
        if pool_secret is not None:
            join_as_replica(link, pool_secret, directory, name, evidence)
        elif pool:
            join_as_pool(link, directory, name, evidence, words)
        else:
            join_cluster(link, directory, name, evidence, words)
    if not no_start and not pool:
        command = [sys.executable, "-P", "-m", "keyquorum_gpu_worker.cli", "run", "--dir", str(directory)]
        os.execv(sys.executable, command)  # noqa: S606 - the same interpreter, without the threads of gRPC


def renew_secret(
    namespaces: Annotated[list[str], typer.Argument(help="The Kubernetes namespaces with workers.")],
    secret: Annotated[str, typer.Option(help="The Secret with tls.crt and tls.key.")] = "keyquorum-worker-tls",  # noqa: S107
    config_map: Annotated[str, typer.Option(help="The ConfigMap with worker.toml.")] = "keyquorum-worker",
    account: Annotated[Path, typer.Option(help="The folder of the pod's service account.")] = Path(
        "/var/run/secrets/kubernetes.io/serviceaccount"
    ),
) -> None:
    """Renew the TLS certificate in the Secret of the webhook's workers, if it is due. Run this in a CronJob."""
    import asyncio
    import time

    from keyquorum_core.errors import KeyquorumError
    from keyquorum_core.times import utc
    from keyquorum_gpu_worker.enrolment import kubernetes_secret

    failed = False
    for namespace in namespaces:
        try:
            ends = asyncio.run(kubernetes_secret.renew_secret(account, namespace, secret, config_map, int(time.time())))
        except KeyquorumError as error:
            failed = True
            print(f"{namespace}: {error.for_people()}", file=sys.stderr)
        else:
            print(f"{namespace}: the certificate is valid until {utc(ends)} UTC")
    raise typer.Exit(int(failed))
