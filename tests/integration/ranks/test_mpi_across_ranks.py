"""Debian's Open MPI in the jails of several machines."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.machines import lan
from tests.support.machines.ranks_on_lan import ask_all, connect, run_all, started

pytestmark = pytest.mark.slow

EXAMPLE = Path(__file__).parents[3] / "examples" / "mpi_state_vector" / "main.py"
PYTHON = "/usr/bin/python3"


@pytest.fixture(scope="module")
def ranks():
    lan.require()
    if not shutil.which("mpirun.openmpi", path="/usr/bin"):
        pytest.skip("this needs Debian's openmpi-bin")
    with lan.Lan(2) as made, started(made.machines) as both:
        connect(both)
        yield both


def test_the_state_vector_on_two_machines_equals_that_on_one(ranks):
    lacking = subprocess.run([PYTHON, "-c", "import mpi4py, numpy"], env={}, check=False).returncode
    if lacking:
        pytest.skip("this needs Debian's python3-mpi4py and python3-numpy")
    files, program = {"main.py": EXAMPLE.read_text()}, [PYTHON, "main.py", "14"]
    one, two = (
        json.loads(run_all(ranks, ["mpirun.openmpi", *options, *program], files)[0]["output"]["result.json"])
        for options in (["-n", "1"], [])
    )
    assert (one.pop("machines"), two.pop("machines")) == (["rank-0"], ["rank-0", "rank-1"])
    assert one["norm"] == pytest.approx(1)
    assert 0.01 < abs(one["z"][-1]) < 0.99
    for name, value in one.items():
        assert two[name] == pytest.approx(value, abs=1e-12)


def test_a_script_continues_on_all_ranks_with_the_status_of_each_mpirun(ranks):
    script = """
        hostname > before
        mpirun.openmpi sh -c 'cp before $KEYQUORUM_OUTPUT/$OMPI_COMM_WORLD_RANK-of-$OMPI_COMM_WORLD_SIZE'
        echo first $?
        mpirun.openmpi sh -c 'exit $((OMPI_COMM_WORLD_RANK * 3))'
        echo second $?
        """
    ends = run_all(ranks, ["sh", "run.sh"], {"run.sh": script})
    assert [end["output"] for end in ends] == [{"0-of-2": "rank-0\n"}, {"1-of-2": "rank-1\n"}]
    for end in ends:
        assert {"first 0", "second 3"} <= set(end["log"].splitlines())


def test_an_entrypoint_with_a_path_is_one_computation_too(ranks):
    first, second = run_all(ranks, ["/usr/bin/mpirun.openmpi", "hostname"], {})
    assert {"rank-0", "rank-1"} <= set(first["log"].split())
    assert "rank-1" not in second["log"].split()


@pytest.mark.skipif(os.path.exists("/usr/bin/mpiexec.hydra"), reason="MPICH is installed")
def test_a_missing_mpi_ends_every_rank(ranks):
    ends = ask_all(ranks, "run", ["sh", "-c", "mpiexec.hydra true"], {}, {})
    assert [(end["code"], "Add openmpi or mpich" in end["log"]) for end in ends] == [(127, True)] * 2
