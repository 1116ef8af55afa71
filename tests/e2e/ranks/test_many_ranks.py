"""More than two ranks: four real ones in an image, and 64 without jail and tunnel, at two coordinators."""

import asyncio
import os
import re
import secrets
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from keyquorum.cli import run
from keyquorum.jobs.packed.sections import framed
from keyquorum_coordinator.cli.init import issue_certificate
from keyquorum_core.job.ranks import Attempt
from keyquorum_core.job.shared_fields import MAX_NODES
from keyquorum_gpu_worker.config import load_config
from keyquorum_gpu_worker.jobs.attempt import execution
from keyquorum_gpu_worker.jobs.attempt.ranks import meeting
from keyquorum_gpu_worker.sandbox.runner import JobRun
from keyquorum_gpu_worker.worker import Worker
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import REGION, WORKER
from keyquorum_protos.v1.coordinator_pb2 import Outcome
from scripts.vectors.owners.make_result_vectors import MAGIC, sections
from tests.support import forked
from tests.support.cluster import KEY, Running, lay_out
from tests.support.machines import lan
from tests.support.processes.aging import THREE, configure
from tests.support.processes.ledger_of_ranks import evidence_of_ranks
from tests.support.processes.two_coordinators import two_coordinators
from tests.support.software import docker_archive, shell_layer, tar, write

pytestmark = [
    pytest.mark.release_check,
    pytest.mark.timeout(900),
]
MPI_PACKAGES = ("openmpi-bin", "openmpi-common", "libopenmpi3", "libpmix2")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Yields the cluster, which has no worker, and its two coordinators on PostgreSQL."""
    lan.require()
    folder = tmp_path_factory.mktemp("many")
    layout = lay_out(folder / "cluster", custodians=THREE, quorum={"at_least": 2})
    configure(layout.coordinator / "coordinator.toml", worker_timeout=300)  # 64 workers share one thread
    running = Running(layout, Cluster(layout, spawn=forked.Popen))
    with two_coordinators(running.cluster, folder) as doors:
        with running.connect() as client:
            client.key_create(KEY)
        yield running, doors


def worker_folder(cluster, parent, number):
    """Workers take turns between the coordinators. Their names are as long as those of a cloud's machines."""
    (running, doors), name = cluster, f"{'gpu-' * 10}{parent.name[-8:].replace('_', '-')}-{number}"
    folder = shutil.copytree(running.layout.worker, parent / str(number))
    issue_certificate(running.layout.coordinator, "worker", name, folder, now=int(time.time()))
    text = (folder / "worker.toml").read_text().replace(WORKER, name)
    (folder / "worker.toml").write_text(text.replace(doors[0].address, doors[number % 2].address))
    return folder


@pytest.fixture
def four_workers(cluster, tmp_path_factory):
    first, parent = cluster[0].cluster.worker, tmp_path_factory.mktemp("workers")
    with ExitStack() as stack:
        for number in range(4):
            command = [*first.command[:-1], str(worker_folder(cluster, parent, number))]
            worker = replace(first, command=command, log=parent / f"{number}.log", popen=None)
            worker.launch()
            stack.callback(worker.stop)
        yield


def mpi_layer():
    """This machine's Python and Open MPI, as Debian's image would have them."""
    python = Path("/usr/bin/python3").resolve().name
    packages = (*MPI_PACKAGES, f"{python}-minimal", f"lib{python}-minimal", f"lib{python}-stdlib")
    listed = subprocess.run(["/usr/bin/dpkg", "-L", *packages], capture_output=True, text=True, check=False)
    if listed.returncode:
        pytest.skip("this needs Debian's openmpi-bin")
    files = {each for each in listed.stdout.splitlines() if os.path.isfile(each) and "/share/doc" not in each}
    files |= {"/usr/bin/python3", "/usr/bin/mpirun"}
    programs = [each for each in files if ".so" in each or "/bin/" in each]
    needed = subprocess.run(["/usr/bin/ldd", *programs], capture_output=True, text=True, check=False).stdout
    return tar({path[1:]: Path(path).read_bytes() for path in sorted({*files, *re.findall(r"(/\S+) \(0x", needed)})})


def test_two_jobs_of_four_ranks_share_the_workers_of_two_coordinators(cluster, four_workers, tmp_path):
    """No coordinator has enough workers of its own. One job runs `mpirun` in an image."""
    settings = 'classification = "research"\nnodes = 4\n'
    in_image = {
        "job.toml": f'{settings}image = "image.tar"\nentrypoint = "mpirun -N 1 python3 main.py"',
        "image.tar": docker_archive([shell_layer(), mpi_layer()]),
        "main.py": """
            import os, socket
            with open(os.environ["KEYQUORUM_OUTPUT"] + "/said", "w") as file:
                file.write(f"{os.environ['OMPI_COMM_WORLD_RANK']} {socket.gethostname()} {os.path.exists('/bin/ls')}")
        """,
    }
    everyone_calls_everyone = {
        "job.toml": f'{settings}entrypoint = "python main.py"',
        "main.py": """
            import os, socket, time
            server, hosts = socket.create_server(("", 7000)), os.environ["KEYQUORUM_HOSTS"].split(",")
            for host in hosts:
                while (link := socket.socket()).connect_ex((host, 7000)):
                    time.sleep(0.05)
                link.sendall(os.environ["KEYQUORUM_RANK"].encode())
            with open(os.environ["KEYQUORUM_OUTPUT"] + "/heard", "wb") as file:
                file.write(bytes(sorted(server.accept()[0].recv(1)[0] for _ in hosts)))
        """,
    }
    folders = write(tmp_path / "a", in_image), write(tmp_path / "b", everyone_calls_everyone)
    places = ["", "rank-1/", "rank-2/", "rank-3/"]
    with cluster[0].connect() as client:
        first, second = (client.submit(each, key=KEY, regions=REGION) for each in folders)
        with client.result(first, timeout=300) as result:
            assert dict(result.files) == {f"{at}said": b"%d rank-%d False" % (n, n) for n, at in enumerate(places)}
        with client.result(second, timeout=300) as result:
            assert dict(result.files) == {f"{at}heard": b"0123" for at in places}
            assert evidence_of_ranks(cluster[0].layout, second.id) == [each.evidence_sha256 for each in result.ranks]


class NoTunnel:
    def __init__(self, settings, rank, nodes):
        self.public_key, self.endpoint, self._rank = secrets.token_bytes(32), f"192.0.2.{rank}:51820", rank

    def complete(self, setup):
        return replace(setup, variables={"rank": self._rank})

    join = wait = close = broken = lambda self, *_: ""


def no_jail(entrypoint, folder, resources, *, setup, printed, **_):
    said = b"this is %d\n" % setup.variables["rank"]
    (folder.output / "said").write_bytes(said)
    printed(said)
    return JobRun("completed", 0, "", bytearray(said), {}, 0.1)


def shared_opening():
    """Every rank opens the notes of all others. In one process, that would leave no time for their signs of life."""
    opened, real = {}, Attempt.open

    def once(attempt, rank, sealed):
        if (case := (attempt.secret, rank, sealed)) not in opened:
            opened[case] = real(attempt, rank, sealed)
        return opened[case]

    return once


async def run_workers(folders):
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(4 * len(folders)))
    workers = [Worker(load_config(each)) for each in folders]
    try:
        await asyncio.to_thread(workers[0].prepare)
        for each in workers:
            each._provider = workers[0]._provider
            each._machine.features[:] = list(workers[0]._machine.features)
        async with asyncio.timeout(300):
            return await asyncio.gather(*(each.one() for each in workers))
    finally:
        for each in workers:
            await each.close()


def test_the_largest_job_runs_and_its_proofs_verify(cluster, job, tmp_path, tmp_path_factory, monkeypatch):
    running, parent = cluster[0], tmp_path_factory.mktemp("workers")
    folders = [worker_folder(cluster, parent, number) for number in range(MAX_NODES)]
    monkeypatch.setattr(meeting, "Network", NoTunnel)
    monkeypatch.setattr(Attempt, "open", shared_opening())
    monkeypatch.setattr(execution, "run_job", no_jail)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", running.layout.owner_passphrase.read_text())
    monkeypatch.chdir(tmp_path)
    (job / "job.toml").write_text(f"nodes = {MAX_NODES}\n" + (job / "job.toml").read_text())
    inside = f"--to key.kqpub --identity {running.layout.root}/alice.key.json"
    assert run(f"key export {KEY} --out key.kqpub --profile {running.layout.profile}".split()) == 0
    assert run(f"job pack job --region {REGION} --out job.kqj {inside}".split()) == 0
    said = [b"this is %d\n" % rank for rank in range(MAX_NODES)]
    with running.connect() as client:
        submitted = client.submit_packed("job.kqj")
        ends = asyncio.run(run_workers(folders))
        assert {each.outcome for each in ends} == {"completed"}, client.job(submitted.id)
        client.fetch_packed(submitted.id, "result.kqr")
        assert sum(each.state == "claimed" for each in client.watch(submitted.id)) == 1
    # With eight GPUs in each machine, the evidence would have this size. Only rank 0's statement is read.
    proofs, *artifacts = sections(Path("result.kqr").read_bytes())
    outcome = Outcome.FromString(proofs)
    for rank in outcome.ranks:
        rank.statement = bytes(256 << 10)
    Path("result.kqr").write_bytes(MAGIC + b"".join(map(framed, (outcome.SerializeToString(), *artifacts))))
    assert run(f"job unpack job.kqj result.kqr --out out {inside}".split()) == 0
    assert [(tmp_path / "out" / (f"rank-{n}" if n else "") / "said").read_bytes() for n in range(MAX_NODES)] == said
    assert len(set(evidence_of_ranks(running.layout, submitted.id))) == MAX_NODES
