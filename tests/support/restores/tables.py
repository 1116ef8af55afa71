"""A coordinator that loses its database, or goes back to an older one. Its store and its ledger stay."""

import contextlib
import json
import sqlite3
from pathlib import Path

from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.blocks.records import PREFIX, RecordName, StoreRecord
from tests.support.scenes.coordinator import Running, Worker, claim

RESULT = b"ciphertext of the result"


def database_of(running):
    """The job database as it is now."""
    with contextlib.closing(sqlite3.connect(running.config.path(running.config.database))) as database:
        return database.serialize()


async def start_with(running, database, meanwhile=lambda: None):
    """Restarts the coordinator with these bytes as its job database, or with None without one."""
    config = running.config
    await running.stop()
    for each in config.directory.glob(f"{config.database}*"):
        each.unlink()
    if database is not None:
        config.path(config.database).write_bytes(database)
    meanwhile()
    running.server = (await Running.again(config, running.committee)).server
    running.callers.clear()
    await running.server.catching_up.wait()


def records(running, kind, own_id=""):
    """The files of the records of this kind, the newest last."""
    store = Path(running.config.store_place)
    names = [RecordName.of(each.relative_to(store).as_posix()) for each in store.glob(f"{PREFIX}/*/*")]
    return [store / name.path for name in sorted(filter(None, names)) if name.kind == kind and own_id in ("", name.id)]


def rewrite(file, table, **columns):
    """Changes the first row of a record, as someone who can write to the store."""
    record = StoreRecord.parse(file.read_bytes())
    record.tables[table][0].update(columns)
    file.write_bytes(record.encode())


def renumber(file, number):
    """Returns where the record would be with this number."""
    store = file.parents[2]
    moved = store / RecordName.of(file.relative_to(store).as_posix())._replace(number=number).path
    moved.parent.mkdir(exist_ok=True)
    return moved


async def finish(worker, job):
    """The worker runs the job to its end. Returns the statement."""
    await claim(worker, job)
    enclave = Worker()
    challenge = await worker.workers.GetChallenge(pb.GetChallengeRequest())
    await worker.release(job, enclave.evidence(challenge.window_statements))
    await worker.upload(job, "result", RESULT)
    statement = enclave.statement(job, result=RESULT)
    await worker.workers.Complete(pb.CompleteRequest(job_id=job, statement=statement))
    return statement


async def lost(running):
    """What the status names as lost, once the coordinator has compared its ledger."""
    catching_up = running.server.catching_up
    await catching_up.look()
    await catching_up._compare_with_ledger()
    return json.dumps((await catching_up.problems()).get("lost", ""))[1:-1]
