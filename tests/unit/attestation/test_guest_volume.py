"""What the guest takes from its image, and what from the host. tests/guest boots it."""

import dataclasses
import shutil
import time
import tomllib

import pytest

from deploy.guest import cpio
from deploy.guest.binding import bind, kernel_arguments, make_volume, measured_files
from deploy.guest.build import _FOR_THE_WORKER, FILES
from deploy.guest.packages import Archive, digest_of, pinned
from deploy.guest.toolbox import run
from deploy.images.role_files import ROOT
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, MalformedError, RefusedError, UnavailableError
from keyquorum_core.operators.roster import sign_roster
from keyquorum_gpu_worker.cluster.rosters import RosterInUse
from keyquorum_gpu_worker.config import load_config, load_roster
from keyquorum_gpu_worker.guest.folder import make_folder, needs_scratch_disk
from keyquorum_gpu_worker.guest.start import worker_command
from keyquorum_gpu_worker.guest.volume import FIRST_BYTES, Volume
from tests.support.client_world import the_world
from tests.support.machines.guest import ADDITIONS, changed_volume, small_volume
from tests.support.machines.volume import CONFIG, worker

__all__ = ["worker"]


def start(worker, minimum_roster=1, days=0, service="", **bound):
    (worker / "measured").mkdir()
    for name, data in measured_files(worker, minimum_roster, **bound).items():
        (worker / "measured" / name).write_bytes(data)
    volume = Volume.parse(make_volume(worker, address="127.0.0.2/8", service=service))
    assert "contents" not in repr(volume)
    make_folder(worker / "guest", worker / "measured", volume, int(time.time()) + days * 86400, 4000)
    return worker / "guest"


def test_image_and_volume_together_are_the_workers_folder(worker):
    folder = start(worker)
    config = load_config(folder)
    assert load_roster(config).digest == the_world().roster.digest
    assert config.operators == worker / "measured/operators.json"
    assert config.tls_key.read_text() == "contents of key.pem"
    assert (folder / "endorsements/amd/vcek.der").exists()
    inside, outside = tomllib.loads((folder / "worker.toml").read_text()), tomllib.loads(CONFIG)
    assert {name for name in outside if inside[name] != outside[name]} == {"operators", "tls_certificate", "tls_key"}


@pytest.mark.parametrize(
    ("old", "new", "same"),
    [("gpu-1", "gpu-2", True), ("7400", "7", True), ("vmpl = 1", "vmpl = 2", False), ("0/8", "0/9", False)],
)
def test_machines_share_a_measurement_if_they_trust_the_same(worker, old, new, same):
    before = measured_files(worker, 1)
    (worker / "worker.toml").write_text(CONFIG.replace(old, new))
    assert (measured_files(worker, 1) == before) is same


@pytest.mark.parametrize(
    "members",
    [
        *({name: value} for name, value in ADDITIONS.items()),
        {"endorsements": {"../../../etc/passwd": "e30="}},
        {"scratch": "/dev/vdb"},
        {"scratch_disk": True},
        {"roles": ["agent"]},
        {"address": "dhcp", "gateway": "127.0.0.1"},
        {"tpm2": {"tcti": "cmd:sh"}},
        {"name": 'a"\nscratch = "/'},
        {"coordinator": "unix:/run/socket"},
        {"endorsements": {"../worker.toml": "e30="}},
        {"endorsements": {"/run/measured/operators.json": "e30="}},
        {"service": "-- sh"},
        {"address": "help"},
        {"dns": "::1%a options"},
        {"time_server": "a b"},
        {"time_server": "a..b"},
        {"show_evidence": "yes"},
    ],
    ids=str,
)
def test_a_volume_can_add_nothing(members):
    Volume.parse(changed_volume(small_volume(), {}))
    with pytest.raises(MalformedError) as refused:
        Volume.parse(changed_volume(small_volume(), members))
    assert next(iter(members)) in refused.value.for_people()


def test_a_volume_without_an_address_asks_for_dhcp_and_can_be_found(worker):
    data = make_volume(worker)
    assert (Volume.parse(data).address, data.startswith(FIRST_BYTES), len(data)) == ("dhcp", True, 1 << 20)


@pytest.mark.parametrize("server", ["time.example", "192.0.2.1", "2001:db8::1"])
def test_a_volume_can_name_a_time_server(worker, server):
    assert Volume.parse(make_volume(worker, time_server=server)).time_server == server


@pytest.mark.parametrize(
    ("fields", "command"),
    [({}, "run"), ({"service": "alice/svc"}, "agent"), ({"service": "alice/svc", "show_evidence": True}, "attest")],
)
def test_the_volume_chooses_among_three_commands(worker, fields, command):
    assert worker_command(Volume.parse(make_volume(worker, **fields)))[0] == command


def test_only_an_image_for_gpus_asks_for_a_bounce_buffer_of_2_gib():
    assert kernel_arguments(["tdx", "nvidia-gpu"]) == " swiotlb=1048576"
    assert kernel_arguments(["sev-snp", "nvidia-gpu"]) == " swiotlb=1048576" + kernel_arguments(["sev-snp"])
    assert kernel_arguments(["tdx"]) == ""


def test_jobs_and_cache_use_the_scratch_disk_if_the_image_says_so(worker):
    config = load_config(start(worker, scratch_disk=True))
    assert (str(config.scratch), str(config.cache), config.cache_mib) == ("/scratch", "/scratch/cache", 1000)
    assert needs_scratch_disk(worker / "measured")


@pytest.mark.parametrize(("role", "service"), [("worker", "alice/svc"), ("agent", "")])
def test_the_host_cannot_choose_another_role(worker, role, service):
    assert measured_files(worker, 1, roles=[role]) != measured_files(worker, 1)
    with pytest.raises(KeyquorumError, match="does not have the role"):
        start(worker, roles=[role], service=service)


def test_a_roster_of_another_operator_is_refused(worker):
    (worker / "roster.json").write_bytes(sign_roster(the_world().roster, [Identity.generate()]))
    with pytest.raises(RefusedError) as refused:
        start(worker)
    assert refused.value.reason.startswith("SIGNATURE")


@pytest.mark.parametrize(("how", "why"), [({"minimum_roster": 2}, "older"), ({"days": -1}, "not yet valid")])
def test_the_host_cannot_go_back(worker, how, why):
    with pytest.raises(RefusedError, match=why):
        start(worker, **how)


def test_a_guest_starts_with_an_ended_roster_which_serves_no_job(worker):
    days = 4000
    rosters = RosterInUse(load_config(start(worker, days=days)), lambda: time.time() + days * 86400)
    with pytest.raises(RefusedError) as refused:
        rosters.refresh()
    assert refused.value.reason == "EXPIRED"


@pytest.mark.parametrize("case", ["later", "a pilot cluster's", "without a cluster id"])
def test_the_host_can_bring_only_a_roster_of_the_images_cluster(worker, case):
    first = the_world().roster
    load_config(start(worker))
    measured = measured_files(worker, 1)
    changed = {
        "later": {"version": 2, "previous": first.digest, "first_roster": first.digest},
        "a pilot cluster's": {"issued_at": first.issued_at - 1},
        "without a cluster id": {"oldest_release": ""},
    }[case]
    (worker / "roster.json").write_bytes(sign_roster(dataclasses.replace(first, **changed), [the_world().operator]))
    boot = worker / "again", worker / "measured", Volume.parse(make_volume(worker)), int(time.time())
    if case == "later":
        make_folder(*boot)
        assert measured_files(worker, 1) == measured
    else:
        with pytest.raises(RefusedError, match="cluster id of this image"):
            make_folder(*boot)


def test_an_image_without_operators_does_not_start(tmp_path):
    with pytest.raises(KeyquorumError, match="does not belong to a cluster"):
        make_folder(tmp_path / "guest", tmp_path / "measured", Volume.parse(small_volume()), 0)


def test_files_that_the_guest_would_miss_are_named(worker):
    (worker / "worker.toml").write_text(CONFIG.replace("endorsements/amd", "amd"))
    with pytest.raises(MalformedError, match="would not find amd"):
        measured_files(worker, 1)


TPM = '[tpm2]\nak_handle = "0x81010100"\npcrs = [0]\n'
SERVICE = "[[service-tokens.services]]\n"
INTEL = SERVICE + 'api = "intel"\nurl = "https://intel.example"\n'
CCEL = '[tdx]\nevent_log = "/sys/firmware/acpi/tables/data/CCEL"\n'


@pytest.mark.parametrize(
    ("settings", "why"),
    [
        ('[development]\ndir = "chip"', "imitated chip"),
        ("[nitro]", "enclave"),
        ("[sev-snp]\n[nitro-tpm]", "AWS's program"),
        ("[sev-snp]\n[az-snp-vtpm]", "only one of them"),
        ("[nvidia-gpu]", "none of them measures"),
        ("[tdx]\n[nvidia-gpu]", "no NVIDIA driver"),
        ('[tdx]\n[nvidia-gpu]\nnscq = "nscq.so"', "NVSwitch"),
        ("[az-tdx-vtpm]", "Azure's devices"),
        (CCEL, "does not show this log"),
        (CCEL + 'runtime_log = "/run/events"', "RTMR3"),
        ("[tdx]\nquoting_port = 4050", "from the hypervisor"),
        ('[tdx]\ncollateral = "endorsements/../intel.json"', "would not find"),
        ('[sev-snp]\ndevice = "/dev/sev"', "has no /dev/sev"),
        ('[sev-snp]\nreport_dir = "reports"', "has no reports"),
        (TPM + 'tcti = "tabrmd"', "has no tabrmd"),
        (TPM + 'event_log = "log.bin"', "has no log.bin"),
        ('[az-snp-vtpm]\nmetadata = "http://127.0.0.1:1"', "no such service"),
        (f'[tdx]\n{SERVICE}api = "program"\nprogram = "token"', "its own programs"),
        (f'[tdx]\n{INTEL}api_key_file = "key"', "would not find key"),
        (f'[sev-snp]\n{INTEL}api_key_file = "endorsements/api.key"', "the service intel needs"),
        ('scratch = "/mnt/jobs"\n[tdx]', "no such folder"),
        ('cache = "/var/cache/worker"\n[tdx]', "cannot write there"),
    ],
)
def test_bind_refuses_what_the_image_cannot_serve(worker, settings, why):
    (worker / "worker.toml").write_text(CONFIG.partition("[sev-snp]")[0] + settings)
    for name in FILES:
        (worker / name).touch()
    with pytest.raises(MalformedError, match=why):
        bind(worker, worker, worker / "bound", acpi_programs=False)
    assert not (worker / "bound").exists()


@pytest.mark.parametrize(
    "settings",
    [
        f'{CCEL}{INTEL}api_key_file = "endorsements/api.key"',
        '[az-snp-vtpm]\ntcti = "device:/dev/tpm0"\n[nvidia-gpu]',
        f'scratch = "/dev/shm"\ncache = "cache"\n[sev-snp]\n{TPM}[nodes]\nmtu = 1400',
    ],
)
def test_bind_accepts_what_the_image_can_serve(worker, settings, monkeypatch):
    (worker / "worker.toml").write_text(CONFIG.partition("[sev-snp]")[0] + settings)
    for name in FILES:
        (worker / name).touch()
    (worker / "initrd").write_bytes(cpio.archive({"nvidia": (ROOT / "deploy/guest/init-nvidia").read_bytes()}))
    monkeypatch.setattr("deploy.guest.binding.write_image", lambda out, files: out.mkdir())  # a disk has 1 GiB
    bind(worker, worker, worker / "bound")
    assert (worker / "bound/roles").read_text() == "agent worker\n"


def test_a_volume_must_have_what_its_settings_need(worker):
    with pytest.raises(MalformedError, match="cannot serve --enrol"):
        make_volume(worker, enrol=True)
    (worker / "endorsements/amd/vcek.der").unlink()
    with pytest.raises(MalformedError, match="would not find endorsements/amd"):
        make_volume(worker)


def test_the_snp_driver_loads_after_its_cipher():
    assert _FOR_THE_WORKER.index("aesni-intel") < _FOR_THE_WORKER.index("sev-guest")


def test_an_archive_does_not_depend_on_the_order_of_its_files():
    made = cpio.archive({"a/b": b"1", "c": b"22"})
    assert made == cpio.archive({"c": b"22", "a/b": b"1"})
    assert (made.count(b"070701"), len(made) % 4) == (4, 0)


def test_no_package_offers_a_login():
    names = {path.rpartition("/")[2].partition("_")[0] for path in pinned("root", "nvidia-root")}
    assert "python3" in names
    assert not names & {"login", "passwd", "util-linux", "openssh-server", "systemd", "sudo", "libpam0g"}


@pytest.mark.skipif(not shutil.which("apt-get"), reason="needs apt")
def test_neither_mirror_nor_cache_can_change_a_package(tmp_path):
    for name in ("DEBIAN", "usr/bin"):
        (tmp_path / "source" / name).mkdir(parents=True)
    (tmp_path / "source/DEBIAN/control").write_text("Package: a\nVersion: 1\nArchitecture: all\n")
    (tmp_path / "source/usr/bin/a").write_text("genuine")
    run("dpkg-deb", "--nocheck", "--build", tmp_path / "source", tmp_path / "a.deb")
    pins, archive = {"a.deb": digest_of(tmp_path / "a.deb")}, Archive(tmp_path / "cache", f"copy:{tmp_path}")
    archive.unpack(pins, tmp_path / "root")
    assert (tmp_path / "root/bin/a").read_text() == "genuine"
    for package in list(tmp_path.rglob("*.deb")):
        package.write_bytes(package.read_bytes() + b"\n")
    with pytest.raises(UnavailableError, match="apt-helper failed"):
        archive.unpack(pins, tmp_path / "root")


@pytest.mark.parametrize(
    ("sections", "wanted", "runs"),
    [
        (["sev-snp"], None, False),
        (["sev-snp", "tpm2"], None, False),
        (["sev-snp"], True, True),
        (["tdx"], None, True),
        (["tpm2"], False, False),
    ],
)
def test_an_image_for_snp_runs_no_acpi_programs_by_default(sections, wanted, runs):
    assert ("initcall_blacklist=acpi_init" not in kernel_arguments(sections, acpi_programs=wanted)) is runs
