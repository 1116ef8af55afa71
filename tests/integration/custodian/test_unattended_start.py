"""``start`` and ``join`` as the chart's init container runs them: again at every start, with changed values."""

import re
import sys
from contextlib import closing
from pathlib import Path

import pytest

from keyquorum_coordinator.api.certificates import Callers, load_authority
from keyquorum_coordinator.cli.init import initialise as initialise_coordinator
from keyquorum_coordinator.config import CoordinatorConfig, load_config
from keyquorum_coordinator.server import lock_folder
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.joining.link import BoardLink
from keyquorum_core.operators.enrolment import open_card
from keyquorum_custodian import config as custodian
from keyquorum_custodian.cli import unattended
from keyquorum_custodian.enrolment import initialise
from keyquorum_custodian.keystore.sealing.token import Pkcs11Token
from keyquorum_runtime.joining.member import make_request
from keyquorum_runtime.joining.memory import JoiningStore
from keyquorum_runtime.rpc.guard import AuthenticatedPeer
from keyquorum_runtime.tls.pairs import DAY
from tests.support import forked

pytestmark = pytest.mark.slow

BIN = Path(sys.executable).parent
PASSPHRASE = "a long enough passphrase"


def run(role, *arguments):
    return forked.run([str(BIN / f"keyquorum-{role}"), *map(str, arguments)], capture_output=True, text=True)


def start(folder, address, *more):
    return run("coordinator", "start", "--dir", folder, "--cluster=demo", "--no-start", "--address", address, *more)


def test_a_coordinator_takes_a_new_address_until_its_first_roster(tmp_path):
    folder = tmp_path / "data"
    assert "cannot reach" in start(folder, "HOST:7443").stderr
    first = BoardLink.parse(start(folder, "main.default.svc:7443", "--update").stdout)
    assert "EXISTS" in start(folder, "192.0.2.1:7443").stderr
    second = BoardLink.parse(start(folder, "192.0.2.1:7443", "--update").stdout)
    assert (second.address, second.pin) == ("192.0.2.1:7444", first.pin)
    assert JoiningStore(folder).request.text("log_url") == "http://192.0.2.1:7480"
    (folder / "roster.json").write_text("{}")
    late = start(folder, "192.0.2.2:7443", "--update")
    assert late.returncode == 0
    assert "192.0.2.2:7443 is NOT used" in late.stdout + late.stderr
    assert JoiningStore(folder).request.text("address") == "192.0.2.1:7443"


def test_a_coordinator_names_each_listener_that_it_ignores(tmp_path):
    folder = tmp_path / "data"
    first = ["--metrics-listen=127.0.0.1:0", "--blocks-listen=none", "--ledger-listen=127.0.0.1:7481"]
    for _ in range(2):
        done = start(folder, "127.0.0.1:7443", *first, "--board-listen=127.0.0.1:0")
        assert done.returncode == 0, done.stderr
        assert "ignored" not in done.stderr
    before = load_config(folder)
    names = "board", "ledger", "metrics", "workloads", "channels", "blocks"
    options = ["--listen", *(f"--{name}-listen" for name in names)]
    done = start(folder, "127.0.0.1:7443", *(f"{option}=127.0.0.1:{7001 + n}" for n, option in enumerate(options)))
    assert done.returncode == 0, done.stderr
    assert sorted(re.findall(r"WARNING: (\S+) is ignored", done.stderr)) == sorted(options)
    assert f'Set `channels_listen = "127.0.0.1:7006"` in {folder}/coordinator.toml' in done.stderr
    assert "link --board-listen 127.0.0.1:7002" in done.stderr
    assert load_config(folder) == before


def test_a_coordinator_starts_on_postgresql_and_keeps_its_database(server, tmp_path):
    url = server.database()
    done = start(tmp_path / "data", "192.0.2.1:7443", "--database", url)
    assert done.returncode == 0, done.stderr
    config = load_config(tmp_path / "data")
    assert config.database == config.ledger_database == config.ledger_checkpoint == url
    assert not list((tmp_path / "data").glob("ledger*.db"))
    refused = start(tmp_path / "data", "192.0.2.1:7443", "--database", url.replace("@", ":hidden@")).stderr
    assert "another database" in refused
    assert "hidden" not in refused


def test_coordinators_share_a_folder_only_with_each_other(tmp_path):
    first, second = (lock_folder(tmp_path, shared=True) for _ in range(2))
    with closing(first), closing(second), pytest.raises(KeyquorumError, match="already using"):
        lock_folder(tmp_path)


def test_a_custodian_takes_new_values(tmp_path):
    folder, link = tmp_path / "data", BoardLink("127.0.0.1:1", "demo", bytes(16), bytes(20))
    new = custodian.CustodianConfig(folder, "ch-1", "CH", "demo", "0.0.0.0:7443", "127.0.0.1:0", "")
    initialise(new, PASSPHRASE, now=1_800_000_000, address="192.0.2.1:7443", opslimit=1, memlimit=8 << 20)
    make_request(folder, link, "custodian", "ch-1", {"card": (folder / "card.json").read_bytes()})
    before = JoiningStore(folder).request.custodian
    unattended.move(custodian.load_config(folder), "192.0.2.2:7443", lambda: PASSPHRASE)
    after = JoiningStore(folder).request.custodian
    assert (after.address, after.identity) == ("192.0.2.2:7443", before.identity)

    JoiningStore(folder).note(joined=b"yes", accept=b"review")
    options = "--id=ch-1 --jurisdiction=CH --address=192.0.2.3:7443 --accept=automatic --admin-listen=0.0.0.0:7445"
    done = run("custodian", "join", link.encode(), "--dir", folder, *options.split(), "--no-start", "--update")
    assert done.returncode == 0, done.stderr
    assert JoiningStore(folder).get("accept") == b"automatic"
    assert custodian.load_config(folder).admin_listen == "0.0.0.0:7445"
    assert open_card((folder / "card.json").read_bytes(), cluster="demo").custodian == after


def test_a_first_start_never_repeats_a_refused_pin(tmp_path, monkeypatch):
    tried = []

    def refuse(module, pin, label):
        tried.append(pin)
        raise RefusedError(Reason.PASSPHRASE, "wrong PIN")

    monkeypatch.setattr(Pkcs11Token, "open", refuse)
    new = custodian.CustodianConfig(tmp_path / "data", "ch-1", "CH", "demo", "", "", "", pkcs11_module="/lib/module.so")
    for pin in ("999999", "999999", "123456", "999999"):
        with pytest.raises(RefusedError):
            unattended.token_wrapping(new, "pkcs11", "vault", pin)
    assert tried == ["999999", "123456"]


def test_a_worker_that_cannot_keep_its_renewed_certificate_is_reported(tmp_path):
    now = 1_800_000_000
    config = initialise_coordinator(CoordinatorConfig(tmp_path / "data", "main", "demo", "127.0.0.1:1", ""), now=now)
    issued = load_authority(config).issue("demo", "worker", "gpu-1", now=now).certificate
    callers = Callers(config, lambda: now)
    reported = []
    for _ in range(2):  # a new pod with the same Secret, two days later
        now += 2 * DAY if reported else 250 * DAY
        callers.renew(AuthenticatedPeer(cluster="demo", role="worker", name="gpu-1", certificate=issued))
        reported.append(len(callers.ending()[1:]))  # the first entry is the authority
    assert reported == [0, 1]
