"""Whole jobs whose workers are in two network namespaces. The examples need a package index and several minutes."""

import json
import secrets
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from keyquorum.jobs.outcomes.logs import NEXT_ATTEMPT
from keyquorum.jobs.outcomes.results import JobFailedError
from keyquorum_local.layout import REGION
from tests.support.cluster import eventually
from tests.support.machines import lan as machines
from tests.support.machines.cluster_on_lan import KEY, cluster_on

pytestmark = [
    pytest.mark.release_check,
    pytest.mark.timeout(1800),
]
EXAMPLES = Path(__file__).parents[3] / "examples"
TALKING = """import os, socket, time
if os.environ["KEYQUORUM_RANK"] == "0":
    link = socket.create_server(("", 7000)).accept()[0]
else:
    while (link := socket.socket()).connect_ex(("rank-0", 7000)):
        time.sleep(0.05)
link.sendall(open("secret", "rb").read())
print(link.recv(100).decode())
time.sleep(600)
"""


@pytest.fixture(scope="module")
def lan():
    machines.require()
    with machines.Lan(2) as made:
        yield made


@pytest.fixture(scope="module")
def cluster(lan, tmp_path_factory):
    with cluster_on(lan, tmp_path_factory.mktemp("lan") / "cluster", "silence_seconds = 10") as made:
        yield made


def outcome(cluster, folder, **options):
    client = cluster[0]
    try:
        result = client.result(client.submit(folder, key=KEY, regions=REGION, **options))
    except JobFailedError as error:
        pytest.fail(f"{error}\n{error.result.log.decode()}")
    with result:
        return json.loads(result.files["result.json"])


def test_the_host_reads_nothing_and_a_cut_link_ends_the_attempt(lan, cluster, job):
    (client, workers), secret = cluster, secrets.token_hex(16).encode()
    (job / "main.py").write_text(TALKING)
    (job / "secret").write_bytes(secret)
    submitted, log = client.submit(job, key=KEY, regions=REGION, nodes=2), b""
    with closing(client.logs(submitted, follow=True, timeout=300)) as parts:
        with lan.machines[0].recording() as frames:
            while log.count(secret) < 2:
                log += next(parts)
        assert secret not in b"".join(frames)
        assert any(frame[23] == 17 and frame[42] == 4 for frame in frames if frame[12:14] == b"\x08\x00")
        lan.machines[1].cut()
        try:
            eventually(lambda: any("has heard nothing" in each.log.read_text() for each in workers), "a cut link", 90)
        finally:
            lan.machines[1].mend()
        while NEXT_ATTEMPT not in log or log.rpartition(NEXT_ATTEMPT)[2].count(secret) < 2:
            log += next(parts)
    client.cancel(submitted)


@pytest.mark.parametrize("library", ["openmpi", "mpich"])
def test_the_state_vector_on_two_machines_equals_that_on_one(cluster, tmp_path, library):
    folder = shutil.copytree(EXAMPLES / "mpi_state_vector", tmp_path / "job")
    (folder / "requirements.txt").write_text((folder / "requirements.txt").read_text().replace("openmpi", library))
    two = outcome(cluster, folder)
    one = outcome(cluster, folder, nodes=1, entrypoint=["mpirun", "-n", "1", "python", "main.py", "20"])
    assert (len(one.pop("machines")), two.pop("machines")) == (1, ["rank-0", "rank-1"])
    assert one["norm"] == pytest.approx(1)
    for name, value in one.items():
        assert two[name] == pytest.approx(value, abs=1e-12)


def test_torchrun_trains_one_model_on_two_machines(cluster, tmp_path):
    result = outcome(cluster, shutil.copytree(EXAMPLES / "torchrun_training", tmp_path / "job"))
    assert result["accuracy"] > 0.95
    assert result["sums_of_weights"]["rank-0"] == result["sums_of_weights"]["rank-1"]
