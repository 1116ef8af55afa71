"""The README's commands run from top to bottom in one new shell, however keyquorum was installed."""

import os
import re
import shutil
import signal
import subprocess
from contextlib import suppress

import pytest

from tests.support.installed.machine import ROOT
from tests.support.installed.roles import from_git, from_wheels
from tests.support.outside.programs import free_port

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not shutil.which("curl"), reason="curl is not installed"),
]

PACKAGE_SETTINGS = re.compile(r"(?i)pip_|uv_|ssl_cert_|requests_ca_|\w+_proxy$|python$")


def script_of(readme, left_out):
    """The page's blocks as one shell script. Blocks that start with ``left_out`` are skipped."""
    parts = []
    for language, text in re.findall(r"(?ms)^```(\w*)\n(.*?)^```$", readme.read_text()):
        assert language in ("sh", "python"), text
        if not text.startswith(left_out):
            parts.append(text if language == "sh" else f"python - <<'END'\n{text}END\n")
    # If a command fails, the trap stops whatever the earlier commands have started.
    cleanup = "trap 'keyquorum down; kill $(jobs -p)' ERR\n"
    return cleanup + "".join(parts).replace(":8200", f":{free_port()}")


def check_output(output):
    assert re.search(r"(?m)^-1\.137\d+$", output), output
    assert re.search(r'"energy_hartree": -1\.137', output), output
    assert re.search(r"(?m)^mean age \d\d\.\d$", output), output
    assert re.search(r'"ciphertext": ?"vault:v1:', output), output
    assert "The cluster in keyquorum-cluster has stopped." in output


def test_in_a_fresh_clone(tmp_path):
    """The clone has the last commit. Only `make test` is left out, because this test is a part of the suite."""
    subprocess.run([shutil.which("git"), "clone", "--quiet", ROOT, tmp_path / "clone"], check=True)
    settings = {name: value for name, value in os.environ.items() if PACKAGE_SETTINGS.match(name)}
    state = {f"XDG_{kind}_HOME": str(tmp_path / kind) for kind in ("CONFIG", "STATE")}
    search_path = [folder for folder in os.get_exec_path() if not shutil.which("keyquorum", path=folder)]
    with (tmp_path / "output").open("w") as output:
        shell = subprocess.Popen(
            [shutil.which("bash"), "-e", "-c", script_of(tmp_path / "clone/README.md", "make test")],
            cwd=tmp_path / "clone",
            env={"HOME": os.path.expanduser("~"), "PATH": os.pathsep.join(search_path), **settings, **state},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
        try:
            status = shell.wait()
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGTERM)
    assert status == 0, (tmp_path / "output").read_text()[-4000:]
    check_output((tmp_path / "output").read_text())
    assert not subprocess.check_output([shutil.which("git"), "status", "--porcelain"], cwd=tmp_path / "clone")


@pytest.mark.parametrize("installed", [from_wheels, pytest.param(from_git, marks=pytest.mark.release_check)])
def test_as_a_user_who_installed_the_extra_local(machine, installed):
    folder = f"readme-{installed.__name__}"
    script = f"mkdir {folder} && cd {folder} && cp -r ../examples .\n" + script_of(ROOT / "README.md", "make ")
    home = machine.home / folder
    check_output(machine.run("bash", "-e", "-c", script, PATH=f"{installed(machine)}:{os.defpath}", HOME=str(home)))
