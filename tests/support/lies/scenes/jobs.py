"""Scenes with jobs and their results."""

from __future__ import annotations

import logging
from logging.handlers import BufferingHandler
from unittest.mock import patch

from keyquorum.jobs import cancelling
from keyquorum_core.changes.owners import cancelled_job
from tests.support.cluster import KEY
from tests.support.lies.scenes.common import (
    IDLE,
    Changing,
    Resolving,
    Way,
    command,
    job_folder,
    printed,
)
from tests.support.lies.stage import CommandFailedError, Person


def run_job(me: Person) -> None:
    folder = job_folder(me)
    me.facts.text, me.facts.id = folder.name, me.client.submit(folder, key=KEY).id
    assert me.client.wait(me.facts.id, timeout=240) == "completed"


def _fail_with_checkpoint(me: Person) -> None:
    folder = job_folder(me)
    program = (folder / "main.py").read_text().replace("KEYQUORUM_OUTPUT", "KEYQUORUM_CHECKPOINT")
    (folder / "main.py").write_text(f"{program}; raise SystemExit(1)")
    me.facts.text, me.facts.id = folder.name, me.client.submit(folder, key=KEY).id
    assert me.client.wait(me.facts.id, timeout=240) == "failed"


def _result(me: Person) -> str:
    with me.client.result(me.facts.id) as result:
        return result.files["name"].decode()


def pack(me: Person) -> None:
    me.facts.job, me.facts.to, me.facts.packed, me.facts.job_key = job_folder(me), me.path(), me.path(), me.path()
    me.run(f"key export {KEY} --out {{to}}")
    me.facts.id = me.run("job pack {job} --to {to} --out {packed} --job-key {job_key}")["job_id"]


def run_packed(me: Person) -> None:
    pack(me)
    assert me.client.wait(me.client.submit_packed(me.facts.packed).id, timeout=240) == "completed"


def unpack(me: Person) -> str:
    me.facts.files = me.path()
    me.run("job unpack {packed} {out} --to {to} --out {files} --job-key {job_key}")
    return (me.facts.files / "name").read_text()


def fetch_packed(me: Person) -> None:
    me.facts.out = me.path()
    me.client.fetch_packed(me.facts.id, me.facts.out)


def _unpacked(way: Way) -> Way:
    """The courier cannot verify a result, so the owner's `job unpack` is part of the way."""

    def both(me: Person) -> str:
        way(me)
        return unpack(me)

    return both


def queued(me: Person) -> None:
    me.facts.id = me.client.submit(job_folder(me), key=KEY, regions=[IDLE]).id


def _queue_array(me: Person) -> None:
    me.facts.ids = [job.id for job in me.client.submit_array(job_folder(me), "0-1", key=KEY, regions=[IDLE]).values()]
    me.facts.id = me.facts.ids[1]


def _whole_array(way: Way) -> Way:
    """A call claims to have seen all jobs of an array, unless it warns."""

    def without_warning(me: Person) -> object:
        warnings = BufferingHandler(1000)
        logging.getLogger("keyquorum").addHandler(warnings)
        try:
            answer = way(me)
        finally:
            logging.getLogger("keyquorum").removeHandler(warnings)
        if warnings.buffer:
            raise CommandFailedError("the coordinator hides jobs of the array")
        return answer

    return without_warning


def _confirmed(way: Way) -> Way:
    """A cancellation claims that custodians have it, unless it warns."""

    def without_warning(me: Person) -> None:
        with patch.object(cancelling, "_LOG") as log:
            way(me)
        if log.warning.called:
            raise CommandFailedError("only the coordinator confirms it")

    return without_warning


def _failing_block(me: Person) -> None:
    try:
        with me.client.cancel_on_error(me.facts.id):
            raise InterruptedError
    except InterruptedError as error:
        if "was cancelled" not in "".join(getattr(error, "__notes__", ())):
            raise CommandFailedError("it claims no cancellation") from None


JOBS = [
    Changing(
        prepare=queued,
        done=lambda me: bool(me.stage.newest(cancelled_job(me.identity, me.facts.id))),
        ways={
            "cancel": _confirmed(lambda me: me.client.cancel(me.facts.id)),
            "cancel_on_error": _confirmed(_failing_block),
            "job cancel": _confirmed(printed("job cancel {id}")),
        },
    ),
    Changing(
        prepare=_queue_array,
        done=lambda me: all(me.stage.newest(cancelled_job(me.identity, job)) for job in me.facts.ids),
        ways={"cancel_array": _whole_array(lambda me: me.client.cancel_array(me.facts.id))},
    ),
    Resolving(
        prepare=_queue_array,
        change=_queue_array,
        truth=lambda me: me.facts.ids,
        ways={"array": _whole_array(lambda me: [job.id for job in me.client.array(me.facts.id).values()])},
    ),
    Resolving(
        prepare=pack,
        change=pack,
        truth=lambda me: me.facts.id,
        ways={"submit_packed": lambda me: me.client.submit_packed(me.facts.packed).id},
    ),
    Resolving(
        prepare=run_packed,
        change=run_packed,
        truth=lambda me: me.facts.job.name,
        ways={"fetch_packed": _unpacked(fetch_packed), "job fetch": _unpacked(command("job fetch {id} --out {out}"))},
    ),
    Resolving(
        prepare=_fail_with_checkpoint,
        change=_fail_with_checkpoint,
        truth=lambda me: me.facts.text,
        ways={
            "fetch_checkpoint": lambda me: me.client.fetch_checkpoint(me.facts.id, me.path())[0].read_text(),
            "job checkpoint": command("job checkpoint {id} --out {out}", lambda said, out: (out / "name").read_text()),
        },
    ),
    Resolving(
        prepare=run_job,
        change=run_job,
        truth=lambda me: me.facts.text,
        ways={
            "result": _result,
            "logs": lambda me: b"".join(me.client.logs(me.facts.id)).decode().strip(),
            "job logs": command("job logs {id}", lambda said, out: said["log"].strip()),
            "job result": command("job result {id} --out {out}", lambda said, out: (out / "name").read_text()),
        },
    ),
]
