"""Each page's commands work with only their role's packages and the extras that the page names."""

import json
import re
import shlex
import shutil
from collections import defaultdict

import pytest

from keyquorum_custodian.operator import backup_files
from tests.support.custodian import PASSPHRASE
from tests.support.installed.machine import ROOT
from tests.support.installed.roles import ROLES, alone, from_wheels, lacking, root_command
from tests.support.outside.programs import free_port
from tests.support.processes.release_data import ReleaseData

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PAGES = sorted([*ROOT.glob("docs/guides/**/*.md"), *ROOT.glob("examples/*/README.md")])
EXTRAS = {
    "client": ("console", "gateway", "prepare", "witness"),
    "custodian": ("pkcs11",),
    "coordinator": ("postgresql",),
}
CHOSEN_BY_SETTINGS = {"opentelemetry": "OTEL_", "pkcs11": "--lock pkcs11", "psycopg": "postgresql+psycopg://"}
"""Packages that a command needs only if the page shows this setting."""
FOR_OTHER_ROLES = {"keyquorum_runtime.joining.member", "keyquorum_runtime.system.logs", "keyquorum_core.job.file_hash"}
"""Shared modules whose functions import a package only for the roles that have it: a server's logger, and BLAKE3."""
ROLE_OF = {role.program: name for name, role in ROLES.items()}
COMMAND = re.compile(rf"(?m)(?:^|\$ |\$\(|\| |/bin/) *({'|'.join(ROLE_OF)}) ([a-z][a-z -]*)")


def named_extras(text):
    sentences = re.findall(r"\bextras?\b\W(?:\(\S+\) )?((?:`\w+`(?:, | and | or )?)+)", text)
    return set(re.findall(r"`(\w+)`", "".join(sentences)))


def commands_in(text, roots):
    """The role and the function of each command in the page's blocks."""
    for program, words in COMMAND.findall("".join(re.findall(r"(?s)```\w*\n(.*?)```", text))):
        command = roots[ROLE_OF[program]]
        for word in words.split():
            if word not in getattr(command, "commands", ()):
                break
            command = command.commands[word]
        if command.callback and command is not roots[ROLE_OF[program]]:
            yield ROLE_OF[program], command.callback


@pytest.mark.release_check
def test_every_import_that_a_guides_commands_can_reach_succeeds(machine):
    roots = {role: root_command(role) for role in ROLES}
    pages = defaultdict(lambda: defaultdict(set))
    for page in PAGES:
        extras = named_extras(page.read_text())
        for role, function in commands_in(page.read_text(), roots):
            if function.__module__.startswith("keyquorum_local"):
                assert "local" in extras, f"{page.name} does not name the extra `local`"
                continue
            environment = (role, *(extra for extra in EXTRAS.get(role, ()) if extra in extras))
            pages[environment][function.__module__].add(page)
    assert sum(map(len, pages.values())) > 40

    def missing(environment, modules):
        texts = "".join(page.read_text() for module in modules for page in pages[environment][module])
        return {
            package
            for package, importers in lacking(machine, alone(machine, *environment), *modules).items()
            if CHOSEN_BY_SETTINGS.get(package, "") in texts and not FOR_OTHER_ROLES.issuperset(importers)
        }

    faults = [
        (sorted(page.name for page in pages[environment][module]), module, packages)
        for environment, modules in pages.items()
        if missing(environment, modules)
        for module in modules
        if (packages := missing(environment, [module]))
    ]
    assert not faults, "\n".join(map(str, faults))


@pytest.fixture(scope="module")
def owner(machine):
    """The variables of an owner of a running cluster."""
    keyquorum = from_wheels(machine) / "keyquorum"
    ready = json.loads(machine.run(keyquorum, "up", "--detach", "--dir", "extras", "--json"))
    try:
        passphrase = (machine.home / ready["passphrase_file"]).read_text()
        variables = {"KEYQUORUM_PROFILE": ready["profile"], "KEYQUORUM_PASSPHRASE": passphrase}
        machine.run(keyquorum, "key", "create", "demo", **variables)
        machine.run(keyquorum, "witness", "create", "w1.example.org", "--dir", "witness", **variables)
        yield variables
    finally:
        assert json.loads(machine.run(keyquorum, "down", "--dir", "extras", "--json")) == {"changed": True}
    assert json.loads(machine.run(keyquorum, "down", "--dir", "extras", "--json")) == {"changed": False}


WITNESS = "witness serve --dir witness --log extras/coordinator/log.vkey --listen 127.0.0.1:PORT"
PREPARE = "prepare run TABLE/cohort.toml TABLE/cohort.csv prepared.csv"


@pytest.mark.parametrize(
    ("extra", "line"),
    [
        ("console", "console"),
        ("gateway", "gateway allow me --key demo"),
        ("gateway", "gateway revoke me"),
        ("gateway", "gateway serve"),
        ("witness", WITNESS),
        ("prepare", PREPARE),
        ("prepare", "prepare check cohort.toml"),
        ("prepare", "prepare detokenize in.csv out.csv --mapping mapping --column id"),
        ("local", "demo"),
        ("local", "up"),
        ("local", "down"),
        ("local", "job try h2_vqe"),
    ],
)
def test_a_missing_extra_gives_one_line(machine, owner, extra, line):
    errors = machine.errors_of(alone(machine, "client") / "keyquorum", *line.replace("PORT", "1").split(), **owner)
    assert re.fullmatch(f"refused: UNSUPPORTED: .* Install the extra '{extra}', .*\n", errors)


@pytest.mark.parametrize(
    ("extra", "line"),
    [
        ("custodian", "keyquorum-custodian status --dir extras/custodians/ch-1"),
        ("coordinator", "keyquorum-coordinator status --dir extras/coordinator"),
        ("worker", "keyquorum-worker attest --dir extras/worker"),
        ("local", "keyquorum up"),
        ("local", "keyquorum job try h2_vqe"),
    ],
)
def test_a_missing_role_gives_one_line_after_an_installation_from_git(machine, owner, extra, line):
    programs = machine.environment("git-client", ["client/requirements.lock"], [machine.wheel_from_git])
    program, *arguments = line.split()
    errors = machine.errors_of(programs / program, *arguments, **owner)
    assert re.fullmatch(f"refused: UNSUPPORTED: .* Install the extra '{extra}', .*\n", errors)


@pytest.mark.parametrize(
    ("extra", "line", "ready"),
    [
        ("console", "console --port PORT", "http://"),
        ("gateway", "gateway serve --listen 127.0.0.1:PORT", '"ready": true'),
        ("witness", WITNESS, '"ready": true'),
    ],
)
def test_a_server_starts_with_only_its_extra(machine, owner, extra, line, ready):
    keyquorum = alone(machine, "client", extra) / "keyquorum"
    if extra == "gateway":
        machine.run(keyquorum, *shlex.split("gateway allow me --key demo --classification research"), **owner)
    with machine.start(keyquorum, *line.replace("PORT", str(free_port())).split(), **owner) as server:
        try:
            assert any(ready in printed for printed in server.stdout)
        finally:
            server.terminate()


@pytest.fixture(scope="module")
def lost_cluster(machine, tmp_path_factory):
    """An owner's files and two custodians' backups."""
    data = ReleaseData("release_4", tmp_path_factory.mktemp("lost"))
    recipient = backup_files.read_public((data.folder / "vault/vault.pub").read_bytes())
    backup = data.folder / "vault/ch-1.backup"
    backup_files.backup_stopped(data.cluster / "custodians/ch-1", PASSPHRASE, [recipient], backup, int(data.clock()))
    shutil.copytree(data.folder, machine.home / "lost")
    machine.give_to_the_user(machine.home / "lost")
    return machine.home / "lost"


def test_a_table_is_prepared_with_only_its_extra(machine, owner, lost_cluster):
    line = PREPARE.replace("TABLE", "lost/files/table")
    machine.run(alone(machine, "client", "prepare") / "keyquorum", *line.split(), **owner)
    assert len((machine.home / "prepared.csv").read_text().splitlines()) == 4


def test_recover_needs_no_extra_even_for_a_token_mapping(machine, lost_cluster):
    def run(role, line):
        passphrases = {"KEYQUORUM_PASSPHRASE": PASSPHRASE, "KEYQUORUM_RECIPIENT_PASSPHRASE": PASSPHRASE}
        return machine.run(alone(machine, role) / ROLES[role].program, *line.split(), **passphrases)

    recover = "recover lost/files/table/mapping --identity lost/cluster/alice.key.json --dir rescue"
    recover += " --store lost/cluster/coordinator/artifacts --only data/*"
    digest = json.loads(run("client", f"{recover} --json"))["digest"]
    for name in ("ch-1", "is-1"):
        files = f"lost/vault/{name}.backup rescue/request.kqr --recipient-key lost/vault/vault --out {name}.kqr"
        run("custodian", f"backup answer {files} --digest {digest}")
    run("client", f"{recover} --answer ch-1.kqr --answer is-1.kqr")
    opened = machine.home / "rescue/opened"
    assert sorted(json.loads((opened / "mapping.json").read_text()).values()) == ["p1", "p2"]
    assert (opened / "data/moved").read_bytes() == (lost_cluster / "files/cohort.csv").read_bytes()
