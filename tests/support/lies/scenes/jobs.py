"""Scenes with jobs and their results."""

from __future__ import annotations

from tests.support.cluster import KEY
from tests.support.lies.scenes.common import (
    Resolving,
    command,
    job_folder,
)
from tests.support.lies.stage import Person


def _run_job(me: Person) -> None:
    folder = job_folder(me)
    me.facts.text, me.facts.id = folder.name, me.client.submit(folder, key=KEY).id
    assert me.client.wait(me.facts.id, timeout=240) == "completed"


def _result(me: Person) -> str:
    with me.client.result(me.facts.id) as result:
        return result.files["name"].decode()


JOBS = [
    Resolving(
        prepare=_run_job,
        change=_run_job,
        truth=lambda me: me.facts.text,
        ways={
            "result": _result,
            "logs": lambda me: b"".join(me.client.logs(me.facts.id)).decode().strip(),
            "job logs": command("job logs {id}", lambda said, out: said["log"].strip()),
            "job result": command("job result {id} --out {out}", lambda said, out: (out / "name").read_text()),
        },
    )
]
