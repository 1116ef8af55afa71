"""A coordinator that is restored beside the original, with the same store."""

from keyquorum_coordinator.backup.create import create_backup
from keyquorum_coordinator.backup.restore import Places, restore_backup
from keyquorum_coordinator.config import CONFIG_NAME, load_config
from keyquorum_core.job.manifest import sign_manifest
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.listeners.ports import choose_port
from tests.support.restores.ledger import Scene

_PASSPHRASE = "correct horse"


def restored_copy(original, folder):
    """All copies in one parent folder come from the same backup."""
    backup = folder.with_name("backup")
    if not backup.exists():
        create_backup(original.config, backup, _PASSPHRASE, 1000)
    folder.mkdir()
    with backup.open("rb") as source:
        restore_backup(source, _PASSPHRASE, folder, Places(str(original.config.directory)), anyway=False)
    settings = folder / CONFIG_NAME
    settings.write_text(settings.read_text().replace(original.config.listen, f"127.0.0.1:{choose_port()}"))
    restored = Scene(original.committee, load_config(folder), None)
    restored.appended = original.appended
    return restored


def stored_files(scene):
    folders = [scene.config.directory / name for name in ("artifacts", "ledger")]
    return {path: path.stat().st_mtime_ns for folder in folders for path in folder.rglob("*")}


async def job_states(running):
    await running.server.catching_up.wait()
    listed = await running.caller("owner", "alice").jobs.List(pb.ListJobsRequest())
    return {job.job_id: job.state for job in listed.jobs}


async def submit_and_cancel(scene, running):
    """Returns the id of a job that has a record in the store."""
    manifest = sign_manifest(scene.committee.manifest("key-1"), scene.committee.owner.identity)
    alice = running.caller("owner", "alice")
    job = (await alice.jobs.Submit(pb.SubmitRequest(manifest=manifest))).job_id
    await alice.jobs.Cancel(pb.CancelJobRequest(job_id=job))
    return job
