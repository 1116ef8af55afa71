"""``keyquorum-worker run``: runs jobs."""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum_core.errors import KeyquorumError
from keyquorum_runtime.system.lifetime import loading, run_service
from keyquorum_runtime.terminal.durations import duration_option
from keyquorum_runtime.terminal.refusals import show_refusal

if TYPE_CHECKING:
    from keyquorum_gpu_worker.jobs.outcome import JobEnd
    from keyquorum_gpu_worker.jobs.pool.parent import JobPool
    from keyquorum_gpu_worker.worker import Worker

_STOPPED = 75  # EX_TEMPFAIL: a scheduler may start the job again


_WORKER_FAILED = 125  # as with docker run, env and timeout


Dir = Annotated[Path, typer.Option("--dir", help="The worker's folder, which contains worker.toml.", file_okay=False)]


AsJson = Annotated[bool, typer.Option("--json", help="Print JSON, for scripts.")]


def _print_json(value: object) -> None:
    print(json.dumps(value), flush=True)


def run(
    directory: Dir,
    job_id: Annotated[str, typer.Argument(help="Run only this job. Without it: take jobs from the queue.")] = "",
    job: Annotated[
        str | None, typer.Option(metavar="ID", help="Run only this job, and exit with its exit status.")
    ] = None,
    jobs: Annotated[
        int, typer.Option(min=1, max=256, help="Run up to this many jobs at once, each on its own GPUs and CPUs.")
    ] = 1,
    once: Annotated[bool, typer.Option("--once", help="Stop after one job.")] = False,
    queue: Annotated[bool, typer.Option("--queue", help="Take jobs from the queue (the default).")] = False,
    drain: Annotated[
        float, duration_option(help="How long the current job may keep running after SIGTERM. Default: 25s.")
    ] = 25,
    health_listen: Annotated[
        str | None, typer.Option(metavar="HOST:PORT", help="Answer HTTP probes here while the worker runs.")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Run one job, or take jobs from the queue until the worker is stopped.

    First, the worker prints one line of JSON when it is ready. The exit status is
    0 if the last job completed, and 1 if it failed. With --job it is the job's
    own, or 128 plus the signal that ended the job. It is 75 if the worker was
    stopped first, and 125 or 126 if the worker could not run the job.
    """
    if job is not None and (job_id or not job):
        raise typer.BadParameter("give exactly one job ID", param_hint="--job")
    job_id = job or job_id
    once = once or bool(job_id)
    if once and jobs > 1:
        raise typer.BadParameter("cannot be used together with --once or a job ID", param_hint="--jobs")
    if job_id and queue:
        raise typer.BadParameter("cannot be used together with a job ID", param_hint="--queue")
    with loading():
        from keyquorum_gpu_worker.config import CONFIG_NAME, load_config
        from keyquorum_gpu_worker.jobs.pool.parent import JobPool
        from keyquorum_gpu_worker.worker import Worker
        from keyquorum_runtime.system import logs
        from keyquorum_runtime.system.process import harden
        from keyquorum_runtime.system.supervisor import ConfigWatch

    logs.configure()
    try:
        harden()
        worker = Worker(load_config(directory))
        watch = ConfigWatch(directory / CONFIG_NAME)
        _print_json(worker.prepare())
        server = worker if jobs == 1 else JobPool(worker, directory, jobs)
        reload = partial(watch.must_reload, partial(_check_folder, directory))
        end = run_service(_run(worker, server, job_id if once else None, drain, as_json, health_listen, reload))
    except KeyquorumError as error:
        show_refusal(error, as_json)
        raise typer.Exit(_WORKER_FAILED if job else 1) from None
    status = _exit_status(end) if end is not None else _STOPPED if once else 0
    raise typer.Exit(status if job else min(status, 1))


def _check_folder(directory: Path) -> None:
    from keyquorum_gpu_worker.config import load_config, load_roster, load_tls

    config = load_config(directory)
    load_roster(config, ended=True)
    load_tls(config)


def _exit_status(end: JobEnd) -> int:
    if end.exit_code < 0:
        return 128 - end.exit_code
    return end.exit_code or int(end.outcome != "completed")


async def _run(
    worker: Worker,
    server: Worker | JobPool,
    only: str | None,
    drain: float,
    as_json: bool,
    health: str | None,
    reload: Callable[[], bool],
) -> JobEnd | None:
    """Returns the end of the last job. ``only`` is the one job to run, or empty for any one job."""
    from keyquorum_gpu_worker.cli.health_probes import answering_probes
    from keyquorum_gpu_worker.stopping import run_until_stopped
    from keyquorum_runtime.system.supervisor import notify_ready

    last = None

    def ended(end: JobEnd) -> None:
        nonlocal last
        last = end
        if as_json:
            _print_json(end.as_dict())

    async def work() -> None:
        notify_ready("taking jobs")
        if only is None:
            await server.serve(ended)
        else:
            ended(await worker.one(only))

    try:
        async with answering_probes(health):
            again = await run_until_stopped(
                work(), drain=server.drain, seconds=drain, reload=lambda: only is None and reload()
            )
    finally:
        await worker.close()
    if again:  # the same process starts again, and repeats its checks
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        os.execv(sys.executable, [sys.executable, "-P", "-m", "keyquorum_gpu_worker.cli", *sys.argv[1:]])  # noqa: S606
    return last
