"""``keyquorum up`` keeps running when a custodian dies, and stops and starts processes for another command."""

import json
import os
import signal
import subprocess

import pytest

from keyquorum_local.layout import program
from tests.support import forked
from tests.support.cluster import KEY, Running, eventually, lay_out

pytestmark = pytest.mark.timeout(600)


def test_people_can_try_a_failure(tmp_path):
    three = (("ch-1", "CH"), ("de-1", "DE"), ("is-1", "IS"))
    layout, log = lay_out(tmp_path / "local", custodians=three, quorum={"at_least": 2}), tmp_path / "log"
    up = [*program("keyquorum"), "up", "--dir", str(layout.root)]

    def tell(*arguments, status=0):
        done = forked.run([*up, *arguments], capture_output=True, text=True)
        assert done.returncode == status, done.stderr
        return " ".join((done.stdout + done.stderr).split())

    assert "does not run" in tell("--stop", "ch-1", status=1)
    with (
        log.open("w") as errors,
        subprocess.Popen([*up, "--json"], stdout=subprocess.PIPE, stderr=errors, text=True) as running,
    ):
        try:
            pids = json.loads(running.stdout.readline())["processes"]
            assert "runs already" in tell(status=1)
            assert "ch-1, de-1, is-1, coordinator, gpu-1" in tell("--stop", "jp-1", status=1)
            with Running(layout, None).connect() as client:

                def derive():
                    return client.derive_key("data", "x", key=KEY, classification="research")

                client.key_create(KEY)
                key = derive()
                os.kill(pids["ch-1"], signal.SIGKILL)
                eventually(lambda: "--start ch-1" in log.read_text(), "it says how to start the custodian")
                assert derive() == key

                (layout.custodian("ch-1") / "roster.json").rename(tmp_path / "roster.json")
                assert "stopped before it was ready" in tell("--start", "ch-1", status=1)
                (tmp_path / "roster.json").rename(layout.custodian("ch-1") / "roster.json")
                (started,) = json.loads(tell("--start", "ch-1", "--json"))["processes"]
                assert (started["running"], started["changed"]) == (True, True)
                eventually(lambda: not any(each.why for each in client.status().custodians), "all serve", 90)
                assert tell("--stop", "de-1", "--start", "ch-1") == "de-1 is stopped. ch-1 was running already."
                assert derive() == key
            assert log.read_text().count("unexpectedly") == 1
        finally:
            running.terminate()
    assert running.returncode == 0
    with pytest.raises(ProcessLookupError):
        os.kill(started["pid"], 0)
