"""A cluster in which no quorum exists without a tunnel. ``de-1`` reaches the coordinator only through a proxy."""

import json
import shutil
import time

import grpc
import pytest
from cryptography import x509

from keyquorum_core.errors import Reason
from keyquorum_core.operators.roster import peek_roster
from keyquorum_custodian.cli.unattended import set_members
from keyquorum_custodian.config import load_config
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import CLUSTER, program
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_protos.v1 import coordinator_pb2_grpc as rpc
from keyquorum_runtime.listeners.ports import choose_port
from keyquorum_runtime.rpc.errors import from_rpc_error
from keyquorum_runtime.tls import connections as tls
from keyquorum_runtime.tls.certificates import CertificateAuthority
from tests.support import forked
from tests.support.cluster import KEY, eventually, lay_out
from tests.support.outside.network import OUTSIDE, proxy_to
from tests.support.processes.operated import Operated

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
THREE = (("ch-1", "CH"), ("de-1", "DE"), ("is-1", "IS"))


@pytest.fixture(scope="module")
def started(tmp_path_factory):
    root = tmp_path_factory.mktemp("no-port") / "local"
    layout = lay_out(root, custodians=THREE, quorum={"at_least": 2}, without_port={"ch-1", "de-1"})
    port = int(load_config(layout.custodian("de-1")).connect_to[0].rpartition(":")[2])
    set_members(layout.custodian("de-1"), connect_to=[f"{OUTSIDE}:{port}"])
    cluster = Cluster(layout, spawn=forked.Popen)
    with proxy_to(port) as proxy:
        cluster.custodians["de-1"].environment["HTTPS_PROXY"] = proxy.address
        with cluster:
            site = Operated(layout, cluster)
            serving(site)
            with site.connect() as client:
                client.key_create(KEY)
            yield site, proxy


@pytest.fixture
def site(started):
    return started[0]


def states(site):
    with site.connect() as client:
        return {each.custodian: each for each in client.status().custodians}


def serving(site):
    eventually(lambda: not any(each.why for each in states(site).values()), "all serve", 90)


def derive(site):
    with site.connect() as client:
        return client.derive_key("data", "x", key=KEY, classification="research")


def admin(site, name, *arguments):
    command = [*program("keyquorum-custodian"), *arguments, "--dir", str(site.layout.custodian(name))]
    done = forked.run(command, capture_output=True, text=True, env=site.cluster.custodians[name].environment)
    assert done.returncode == 0, done.stderr
    return done.stdout


def change_roster(site, *arguments):
    """Only the coordinator gets the file."""
    current, made = site.layout.coordinator / "roster.json", site.layout.root / f"{time.monotonic_ns()}.json"
    site.client(
        "roster", "change", str(current), "--operator-key", str(site.operator_keys[0]), "--out", str(made), *arguments
    )
    shutil.copy(made, current)
    site.client("roster", "follow", str(made))
    return made


def test_jobs_and_ceremonies_need_no_port(site, job):
    assert site.cluster.custodians["ch-1"].ready["address"] == ""
    site.client("key", "rotate", KEY)
    done = site.client(
        "job", "submit", str(job), "--key", KEY, "--region", "eu", "--wait", "--out", str(job.parent / "out")
    )
    assert json.loads((job.parent / "out/result.json").read_text()), done
    assert "connects to    127.0.0.2" in admin(site, "de-1", "status")
    reach = site.custodian("ch-1", "status")["reach"]
    assert (reach["address"], reach["listen"], reach["tunnels"][0]["coordinators"]) == ("", "", 1)
    assert reach["called_at"]


@pytest.mark.release_check
def test_drills_need_no_port(site):
    site.client("key", "create", "canary", "--canary", "--retain", "0s")
    site.client("drill", "run", "full", "--key", "canary")


def test_it_returns_after_a_crash_a_cut_and_a_restart_of_the_coordinator(started):
    site, proxy = started
    first, custodians = derive(site), site.cluster.custodians
    custodians["ch-1"].kill()
    eventually(lambda: "has no open port, and is not connected" in str(states(site)["ch-1"]), "status says why")
    assert derive(site) == first
    site.cluster.start([custodians["ch-1"]])
    proxy.cut()
    serving(site)
    site.cluster.coordinator.stop()
    eventually(lambda: "NOT CONNECTED" in admin(site, "ch-1", "status"), "its admin sees it")
    site.cluster.start([site.cluster.coordinator])
    serving(site)
    assert derive(site) == first


def test_a_locked_custodian_stays_connected(site):
    admin(site, "ch-1", "lock")
    eventually(lambda: states(site)["ch-1"].sealed, "the coordinator hears that it is locked", 90)
    assert "1 coordinator" in admin(site, "ch-1", "status")
    admin(site, "ch-1", "unlock", "--passphrase-file", str(site.layout.passphrase("ch-1")))
    serving(site)


async def test_a_custodian_cannot_call_in_the_name_of_an_operator(site):
    folder, now = site.layout.custodian("ch-1"), int(time.time())
    own = tls.TlsIdentity((folder / "tls-cert.pem").read_bytes(), (folder / "tls-key.pem").read_bytes())
    roots, name = (
        [(site.layout.coordinator / "tls-cert.pem").read_bytes()],
        tls.dns_name(CLUSTER, "coordinator", "main"),
    )
    # Its authority can limit only the DNS name, so the role in the URI is the custodian's choice.
    names = tls_names(tls.spiffe_id(CLUSTER, "operator", "ops"), tls.dns_name(CLUSTER, "custodian", "ch-1"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("keyquorum_runtime.tls.certificates._names", lambda *_: names)
        forged = CertificateAuthority(own).issue(CLUSTER, "operator", "ops", now=now)
    for identity, text in ((forged, "may not certify this name"), (own, "role 'custodian' may not call")):
        async with tls.open_channel(site.cluster.coordinator.ready["address"], identity, roots, name) as channel:
            with pytest.raises(grpc.aio.AioRpcError) as refused:
                await rpc.KeysStub(channel).List(pb.ListKeysRequest(), timeout=30)
        found = from_rpc_error(refused.value, "main")
        assert (found.reason, text in found.message) == (Reason.ROLE, True)


def tls_names(uri, dns):
    return x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri), x509.DNSName(dns)])


def test_custodians_move_and_keep_their_keys(site):
    first, before = derive(site), peek_roster((site.layout.coordinator / "roster.json").read_bytes())
    old, new = before.custodian("is-1").address, f"127.0.0.1:{choose_port()}"
    set_members(site.layout.custodian("is-1"), listen=new)
    site.restart(site.cluster.custodians["is-1"])
    assert f"no coordinator has called since the start. They call {old}" in admin(site, "is-1", "status")

    made = change_roster(site, "--address", f"is-1={new}")
    for name in ("ch-1", "de-1"):
        shutil.copy(made, site.layout.custodian(name) / "roster.json")
    site.restart(site.cluster.coordinator, site.cluster.custodians["ch-1"], site.cluster.custodians["de-1"])
    site.approve("is-1")  # it has read its new address in the ledger
    eventually(lambda: peek_roster((site.layout.custodian("is-1") / "roster.json").read_bytes()).version == 2, "new")
    eventually(lambda: all(each.roster_version == 2 for each in states(site).values()), "all use it", 90)
    serving(site)
    assert site.custodian("is-1", "status")["reach"]["address"] == new
    site.cluster.custodians["de-1"].stop()
    assert derive(site) == first
    site.cluster.start([site.cluster.custodians["de-1"]])
