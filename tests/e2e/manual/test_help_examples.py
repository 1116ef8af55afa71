"""Each value that an option's help gives as an example, a choice or a limit works in its command."""

import json
import re
import time

import pytest
import typer.main

import keyquorum.cli
import keyquorum_coordinator.cli
import keyquorum_custodian.cli
import keyquorum_gpu_worker.cli
from keyquorum_local.cluster import Cluster
from keyquorum_runtime.terminal.durations import duration
from tests.support import forked
from tests.support.agents import describe, push
from tests.support.cluster import Running, lay_out
from tests.support.json_members import write_job
from tests.support.processes.two_owners import add_hospital

pytestmark = pytest.mark.slow

EXAMPLE = re.compile(r"(?:such as|for example|like) (\S+?)(?: or (\S+?))?[.:,]?(?: |$)")
SUBMIT = "job --key demo --region eu"
SECRET = "--key demo --classification research"
LINES = {
    # The command and option: its other arguments, and the values that its help names besides the examples.
    "job submit --export-control": (SUBMIT,),
    "job submit --evidence": (SUBMIT,),
    "job submit --not-before": (SUBMIT,),
    "job submit --expires": (SUBMIT,),
    "job submit --array": (SUBMIT, "1,5,7", "0-20:5"),
    "job usage --since": ("",),
    "job pack --expires": ("job --to demo.kqpub --region eu --out NEW --job-key NEW.key",),
    "grant create --expires": ("cohort --to hospital --decrypt",),
    "service create --expires": ("service --key demo",),
    "team add --expires": ("hospital",),
    "team add --may": ("hospital --expires 1d", "submit", "results", "use-data", "encrypt", "decrypt", "store"),
    "gateway allow --expires": (f"me {SECRET} --config NEW",),
    "gateway allow --reuse": (f"me {SECRET} --config NEW",),
    "gateway allow --action": (f"me {SECRET} --config NEW", "encrypt", "decrypt", "rewrap"),
    "secret data-key --bits": (SECRET, "128", "256", "512"),
    "age recipient --expires": (f"{SECRET} --dir NEW", "366d"),
    "data postpone --expires": ("--key demo --epoch 1", "366d", "0"),
    "data migrate --timeout": ("",),
    "key create --suite": ("NEW", "MLKEM768_X25519", "MLKEM1024_P384"),
    "key create --lease": ("NEW", "5s", "7d"),
    "key create --rotate-after": ("NEW", "never", "60s"),
    "key rotate --suite": ("other",),
    "revoke owner --expires": ("DIGEST --unknown --reason test",),
    "audit report --from": ("",),
    "audit exposure --from": ("gpu-1 --inventory INVENTORY",),
    "witness create name": ("--dir NEW",),
}
DURATIONS = (
    "sign --postpone",
    "cluster apply --wait-for-keys",
    "collateral refresh --every",
    "collateral issuer --every",
)
"""These commands need other people or a vendor's server."""
NAMES = (
    r"up --(stop|quorum)|custodian (init|join) --(id|jurisdiction)|worker join --name|coordinator worker forget replica"
)
"""The tutorials use these examples."""
ELSEWHERE = r"recover --only"
"""tests/e2e/addons/test_no_cluster.py uses these examples."""
NO_VALUES = r"revoke measurement subject|attest measure tdx --two-passes"


@pytest.fixture(scope="module")
def helps():
    def walk(command, words):
        for parameter in command.params:
            yield " ".join([*words, parameter.opts[0]]), parameter.help or ""
        for name, below in getattr(command, "commands", {}).items():
            yield from walk(below, [*words, name])

    apps = {
        "": keyquorum.cli.build(),
        "custodian": keyquorum_custodian.cli.app,
        "coordinator": keyquorum_coordinator.cli.app,
        "worker": keyquorum_gpu_worker.cli.app,
    }
    return dict(pair for role, app in apps.items() for pair in walk(typer.main.get_command(app), role.split()))


def examples(text):
    return [value for values in EXAMPLE.findall(text) for value in values if value]


@pytest.fixture(scope="module")
def layout(tmp_path_factory):
    folder = tmp_path_factory.mktemp("examples")
    made = lay_out(folder / "c", custodians=(("ch-1", "CH"), ("de-1", "DE"), ("is-1", "IS")), quorum={"at_least": 2})
    add_hospital(made)
    write_job(folder / "job")
    describe(folder / "service", "web")
    (folder / "cohort").write_text("Ada,30")
    cluster = Cluster(made, spawn=forked.Popen)
    try:
        cluster.start([*cluster.custodians.values(), cluster.coordinator])
        running = Running(made, cluster, "demo")
        with running.connect() as client:
            client.key_create("demo")
            client.key_create("other")
            push(running, client, folder / "cohort", "cohort")
        yield made
    finally:
        cluster.stop()


@pytest.fixture
def run(layout, monkeypatch, capsys):
    monkeypatch.chdir(layout.root.parent)
    monkeypatch.setenv("KEYQUORUM_PROFILE", str(layout.profile))

    def run(line):
        monkeypatch.setenv("KEYQUORUM_PASSPHRASE", layout.owner_passphrase.read_text())
        unique = time.monotonic_ns()
        line = line.replace("NEW", f"new-{unique}").replace("DIGEST", f"{unique:064}")
        line = line.replace("INVENTORY", str(layout.custodian("ch-1") / "bulletins/inventory.json"))
        status = keyquorum.cli.run(line.split())
        printed = capsys.readouterr()
        assert status == 0, f"{line}: {printed.err}{printed.out}"
        return printed.out

    if not (layout.root.parent / "demo.kqpub").exists():
        run("key export demo --out demo.kqpub")
    return run


def test_every_example_is_tried(helps):
    tried = {helps[option] for option in (*LINES, *DURATIONS)}
    others = [option for option, text in helps.items() if examples(text) and text not in tried]
    assert [option for option in others if not re.fullmatch(f"{NAMES}|{ELSEWHERE}|{NO_VALUES}", option)] == []


@pytest.mark.parametrize("option", LINES)
def test_the_values_work(option, helps, run):
    others, *named = LINES[option]
    assert all(value in helps[option] for value in named)
    values = [*named, *examples(helps[option])]
    assert values
    for value in values:
        run(f"{option.removesuffix(' name')} {value} {others}")


@pytest.mark.parametrize("option", DURATIONS)
def test_the_durations_are_read(option, helps):
    (value,) = examples(helps[option])
    assert duration(value) > 0


def test_a_list_that_is_given_twice_counts_twice(run):
    delegation = json.loads(run("team add hospital --expires 1d --may encrypt --may decrypt,store --json"))
    assert sorted(delegation["actions"]) == ["decrypt", "encrypt", "store"]
    assert len(json.loads(run(f"job submit {SUBMIT} --array 1 --array 5-6 --json"))["jobs"]) == 3
    assert json.loads(run("job list --search nothing --search demo --json"))["jobs"] == []


def test_a_rotation_takes_the_shortest_lease_too(run):
    policy = json.loads(run("key rotate other --lease 5s --json"))["policy"]
    assert (policy["lease_seconds"], policy["reattest_seconds"]) == (5, 5)
