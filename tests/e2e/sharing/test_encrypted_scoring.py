"""Runs the commands in the README of examples/encrypted_scoring, with the real TenSEAL."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from zipfile import ZipFile

import pytest

pytestmark = [
    pytest.mark.release_check,
    pytest.mark.timeout(900),
]
EXAMPLE = Path(__file__).parents[3] / "examples" / "encrypted_scoring"
NUMBER = re.compile(r"[0-9]+(?:\.[0-9]+)?")


def test_a_job_scores_columns_that_it_cannot_read(running, tmp_path):
    folder, packages = shutil.copytree(EXAMPLE, tmp_path / "example"), tmp_path / "packages"
    variables = os.environ | {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PYTHONPATH": str(packages),
        "KEYQUORUM_PROFILE": str(running.layout.profile),
        "KEYQUORUM_PASSPHRASE": running.layout.owner_passphrase.read_text(),
    }

    def shell(line, fails=False):
        command = ["bash", "-o", "pipefail", "-c", line.replace("--key demo", f"--key {running.key}")]
        done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, check=False)
        assert bool(done.returncode) == fails, done.stderr
        return done.stderr if fails else done.stdout

    shell(f"python -m pip install --no-deps --target {packages} $(grep tenseal job/requirements.txt)")
    steps = re.findall(r"^\$ (.*)\n((?:[^$`].*\n)*)", (folder / "README.md").read_text(), re.MULTILINE)
    for line, shown in steps:
        printed = shell(line)
        assert NUMBER.sub("N", printed) == NUMBER.sub("N", shown)
    noise, whole, _, flipped = map(float, NUMBER.findall(printed))
    assert noise < 0.0002
    assert whole < 0.06
    assert flipped < 50

    # All that the worker had is not enough to read the scores.
    assert "secret" in shell("python home.py decrypt results/scores.zip stolen.csv < public.key", fails=True)
    assert not (folder / "stolen.csv").exists()
    # A broken enclave claims 20,000 values for a batch. TenSEAL would take the rest from the memory around the key.
    with ZipFile(folder / "results/scores.zip") as honest, ZipFile(folder / "forged.zip", "w") as forged:
        assert honest.read("0").startswith(b"\x0a\x02\x80\x20")
        forged.writestr("0", b"\x0a\x03\xa0\x9c\x01" + honest.read("0")[4:])
    decrypt = "keyquorum data decrypt secret-key.kqs - | python home.py decrypt forged.zip stolen.csv"
    assert "forged" in shell(decrypt, fails=True)
    assert not (folder / "stolen.csv").exists()
    (folder / "gap.csv").write_text("income,debt,missed_payments,amount,months\n50,,0,10,12\n")
    assert "lack a value" in shell("python home.py encrypt gap.csv public.key gap.zip", fails=True)
