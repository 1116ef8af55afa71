"""Quick commands load nothing heavy."""

import json
import subprocess
import sys

import pytest

HEAVY = (
    *("pydantic", "rich", "yaml", "packaging", "urllib3", "numpy", "cedarpy", "lxml", "structlog"),
    *("keyquorum.jobs", "keyquorum.admin.proposals", "keyquorum.admin.methods", "keyquorum.addons"),
    *("keyquorum.admin.keys.ceremonies", "keyquorum.admin.rosters", "keyquorum.services", "keyquorum.sharing.grants"),
    *("keyquorum_core.attestation", "keyquorum_core.policy", "keyquorum_core.offline", "keyquorum_runtime.joining"),
)
LOADED = """
import atexit, json, sys
atexit.register(lambda: print(json.dumps(sorted(sys.modules)), file=sys.stderr))
from keyquorum.cli import main
main()
"""


def loaded_by(*arguments):
    """The modules that a command has loaded when it ends."""
    done = subprocess.run([sys.executable, "-c", LOADED, *map(str, arguments)], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stderr.splitlines()[-1])


def among(modules, names):
    return sorted({name for name in names for each in modules if f"{each}.".startswith(f"{name}.")})


@pytest.mark.parametrize("word", ["--version", "--help"])
def test_version_and_help_load_no_library(word):
    libraries = ("typer", "grpc", "google", "cryptography", "asyncio", "dataclasses", "keyquorum.cluster", *HEAVY)
    assert among(loaded_by(word), libraries) == []


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("modules", "unused"),
    [
        (
            "cli.commands.keys.key sync admin.keys.methods",
            ("nacl", "cryptography.x509", "keyquorum_core.release.answers"),
        ),
        ("cli.commands.data.seal data.sealed.sealing data.classifications data.file", ()),
        ("cli.commands.data.files sync data.methods data.formats.sealed", ("cryptography.x509", "sqlite3")),
    ],
    ids=["key list", "seal", "data decrypt"],
)
def test_the_modules_of_quick_commands_load_nothing_heavy(modules, unused):
    """If this fails, import the heavy module inside the function that needs it."""
    names = ", ".join(f"keyquorum.{each}" for each in modules.split())
    script = f"import sys, json, {names}; print(json.dumps(list(sys.modules)))"
    assert among(json.loads(subprocess.check_output([sys.executable, "-c", script])), (*HEAVY, *unused)) == []


@pytest.mark.slow
def test_a_member_follows_the_board_without_loading_the_inbox():
    script = "import sys, json, keyquorum.admin.proposals.joining; print(json.dumps(list(sys.modules)))"
    unused = ("keyquorum.admin.proposals.inbox", "keyquorum.jobs", "keyquorum_core.policy", "yaml")
    assert among(json.loads(subprocess.check_output([sys.executable, "-c", script])), unused) == []


@pytest.mark.slow
def test_a_command_loads_neither_rich_nor_urllib3(tmp_path, monkeypatch):
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", "a passphrase for a test")
    assert among(loaded_by("identity", "create", "ada", "--out", tmp_path), ("rich", "urllib3")) == []
