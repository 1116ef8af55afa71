"""Every configuration key and entry point of the releases 0.1 (6fa53a4) and 0.2 (9fa55e6) is still accepted.

The parsers refuse unknown keys, so a file that has all keys of a release pins them. Each release's own profile.toml
has all of its keys, and ``tests/migration/test_release_1.py`` opens it.
"""

from __future__ import annotations

from importlib.metadata import entry_points
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from keyquorum.addons.collateral.folder import CollateralFolder
from keyquorum.addons.prepare.pipeline import parse_pipeline
from keyquorum.admin.proposals.declaration import read_declaration
from keyquorum.jobs.folders.settings import read_settings
from keyquorum.services.folder import read_service
from keyquorum_admission import config as admission
from keyquorum_coordinator import config as coordinator
from keyquorum_core.joining.fingerprint_phrase import words_of
from keyquorum_custodian import config as custodian
from keyquorum_gpu_worker import config as worker
from keyquorum_gpu_worker.services.settings import parse_settings

RELEASES = ("0.1", "0.2")
CUSTODIAN = """
id = "ch-1"
jurisdiction = "CH"
cluster = "demo"
listen = "127.0.0.1:7001"
admin_listen = "127.0.0.1:7002"
metrics_listen = "127.0.0.1:7003"
witness_listen = "127.0.0.1:7004"
roster = "a"
operators = "b"
owners = "c"
bulletins = "d"
policy_signers = "e"
rosters = "f"
bulletin_threshold = 2
auto_approve = ["rotate"]
releases_per_owner_per_hour = 5
max_cosignature_age = 60
shutdown_grace = 3
pkcs11_module = "/usr/lib/token.so"
"""
COORDINATOR = """
name = "main"
cluster = "demo"
listen = "127.0.0.1:7001"
metrics_listen = "127.0.0.1:7002"
ledger_listen = "127.0.0.1:7003"
database = "a"
store = "b"
roster = "c"
operators = "d"
bulletins = "e"
policy_signers = "f"
tls_certificate = "g"
tls_key = "h"
clients_ca = "i"
clients_ca_key = "j"
log_key = "k"
ledger_database = "l"
ledger_checkpoint = "m"
ledger_tiles = "n"
ledger_tls_certificate = "o"
ledger_tls_key = "p"
ledger_batch_ms = 1
cosign_interval = 2
worker_timeout = 3
release_deadline = 4
max_releases = 5
max_open_jobs_per_owner = 6
max_artifact_mib = 7
shutdown_grace = 8
drills = { key = "canary", classification = "public", schedule = { rotation = "12h", full = "7d" } }
"""
WORKER = """
name = "gpu-1"
cluster = "demo"
coordinator = "127.0.0.1:7001"
coordinator_name = "main"
roster = "a"
operators = "b"
tls_certificate = "c"
tls_key = "d"
scratch = "e"
"""
EVIDENCE = [
    'development = { dir = "a" }',
    'sev-snp = { report_dir = "a", device = "b", endorsements = "c", vmpl = 0 }',
    'tdx = { report_dir = "a", device = "b", collateral = "c", quoting_port = 4050, event_log = "d" }',
    'tpm2 = { tcti = "device:/dev/tpmrm0", ak_handle = "0x81010002", bank = "sha256", pcrs = [0, 7], event_log = "a" }',
    'nitro = { device = "a" }',
    'nvidia-gpu = { endorsements = "a" }',
]
JOB = """
entrypoint = ["python", "main.py"]
classification = "public"
export_control = "EAR99"
regions = ["eu"]
evidence = ["sev-snp"]
purposes = ["research"]
resources = { cpus = 1, memory_mib = 512, gpus = 0, wall_seconds = 60, output_mib = 1 }
"""
DIGEST = "sha256:" + "5a" * 32
ADMISSION = f"""
listen = "127.0.0.1:8443"
tls_certificate = "a"
tls_key = "b"
reload_seconds = 1
grace_seconds = 2
runtime_classes = ["kata"]
runtime_annotations = ["example.org/a"]
key_names = ["secret"]
other_images = "pinned"
node_selector = {{ confidential = "true" }}

[worker]
image = "registry.example/worker@{DIGEST}"
digests = ["{DIGEST}"]
config_map = "c"
tls_secret = "d"
memory = "4Gi"
run_as_user = 65532
limits = {{ cpu = "8" }}
requests = {{ cpu = "4" }}
"""
ROWS = """
name = "cohort"
keys = {key = "demo", classification = "personal", epoch = 1, key_check = "00112233445566778899aabbccddeeff"}
types = {a = "string", b = "int64", c = "date", d = "timestamp", e = "bool", x = "float64"}
project = [{name = "gene", columns = ["x", "y"], dimensions = 1, missing = 0}]

[columns]
a = {do = "tokenize", domain = "person"}
b = {do = "generalise", bins = [0, 18]}
c = {do = "generalise", date = "month"}
d = {do = "keep"}
e = {do = "drop"}
f = {do = "generalise", prefix = 3}
g = {do = "generalise", categories = {Bern = "CH"}, other = "elsewhere"}
h = {do = "mask", keep_first = 1, keep_last = 2, character = "#"}
"""
AGGREGATES = """
name = "ages"
dataset = "clinic"
aggregate = [
    {name = "a", what = "count", epsilon = 0.5, group_by = "ward", groups = ["a", "b"]},
    {name = "b", what = "sum", epsilon = 0.5, column = "age", bounds = [0, 120], step = 1, missing = 40},
    {name = "c", what = "mean", epsilon = 0.5, column = "age", bounds = [0, 120]},
    {name = "d", what = "histogram", epsilon = 0.5, column = "age", edges = [0, 18, 65]},
]
"""

# What release 0.2 added.
_PUBLIC = ec.generate_private_key(ec.SECP256R1()).public_key()
CUSTODIAN_2 = f"""
max_decision_age = 3600
[[attestation_services]]
issuer = "https://attest.example"
evidence = "az-snp-vtpm"
keys = ['''{_PUBLIC.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()}''']
report_data_claim = "a"
measurement_claim = "b"
claims = {{ c = "d" }}
"""
COORDINATOR_2 = "job_retention_days = 30\nmax_data_gib_per_owner = 9\n"
WORKER_2 = 'region = "eu"\ncache = "f"\ncache_mib = 1\negress_networks = ["10.1.0.0/16"]\n'
_AZURE = 'event_log = "b", tcti = "device:/dev/tpmrm0", metadata = "http://127.0.0.1:7005"'
EVIDENCE += [
    'tdx = { event_log = "a", runtime_log = "b" }',
    'nvidia-gpu = { endorsements = "a", nscq = "/usr/lib/nscq.so" }',
    f'az-snp-vtpm = {{ endorsements = "a", {_AZURE} }}',
    f'az-tdx-vtpm = {{ collateral = "a", {_AZURE} }}',
    'nitro-tpm = { program = "/usr/bin/attest" }',
    'service-tokens.services = [{api = "azure", url = "https://attest.example"}, {api = "program", program = "a"},'
    ' {api = "intel", url = "https://attest.example", api_key_file = "b"}]',
]
_AS_FOR_JOBS = """
env = { A = "b" }
secrets = { C = { env = "HOME" }, D = { file = "main.py" } }
"""
JOB_2 = f"""{_AS_FOR_JOBS}
data = {{ "hospital/cohort" = "/data/cohort" }}
egress = {{ allow = ["models.example:443"] }}
packages = "requirements.txt"
python = "3.12"
architecture = "x86_64"
image = "image.tar"
"""
SERVICE = f"""{_AS_FOR_JOBS}
name = "model"
entrypoint = ["python", "main.py"]
shared = false
classification = "research"
export_control = "EAR99"
regions = ["eu"]
evidence = ["sev-snp"]
purposes = ["research"]
data = ["weights"]
lease_seconds = 600
stop_seconds = 10
logs = true
gpus = 0
machines = [{{ sev-snp.image = "server 2" }}]
"""
AGENT = """
service = "alice/model"
instance = "web-1"
folder = "a"
listen = "127.0.0.1:8006"
owner = 1
group = 2
mode = "0440"
files = [{ data = "weights", path = "b", owner = 3, group = 4, mode = "0400" }, { secret = "C", path = "c" }]
"""
INPUT = """
[input]
missing = ["NA"]
normal_form = "none"
encoding = "windows-1252"
separator = ";"
decimal = ","
date_order = "dmy"
sheet = "a"
last_row = "totals"
blank_rows = "keep"
"""
COLLATERAL = f"""
amd = "https://mirror.example/a"
intel = "https://mirror.example/b"
intel_root_crl = "https://mirror.example/c"
nvidia_rim = "https://mirror.example/d"
nvidia_ocsp = "https://mirror.example/e"
development_roots = ["{"5a" * 32}"]
"""
CLUSTER = """
cluster: demo
coordinator: WORDS
operators: {olga: WORDS, per: }
operator_threshold: 2
custodians: {ch-1: WORDS}
owners: {alice: WORDS}
workers:
  gpu-1: {words: WORDS, region: eu, provider: a, model: b, owner: c, hardware: {}}
quorum: {at_least: 3, jurisdictions: 2}
classifications: [research]
regions: [eu]
evidence: development
"""


@pytest.mark.parametrize("added", ["", CUSTODIAN_2], ids=RELEASES)
def test_custodian_toml(tmp_path: Path, added: str) -> None:
    assert custodian.parse_config((CUSTODIAN + added).encode(), tmp_path).shutdown_grace == 3


@pytest.mark.parametrize("added", ["", COORDINATOR_2], ids=RELEASES)
def test_coordinator_toml(tmp_path: Path, added: str) -> None:
    (tmp_path / "coordinator.toml").write_text(COORDINATOR + added)
    assert coordinator.load_config(tmp_path).drills.schedule == {"rotation": 12 * 3600, "full": 7 * 86400}


@pytest.mark.parametrize("evidence", EVIDENCE, ids=lambda line: line.split()[0])
@pytest.mark.parametrize("added", ["", WORKER_2], ids=RELEASES)
def test_worker_toml(tmp_path: Path, added: str, evidence: str) -> None:
    (tmp_path / "worker.toml").write_text(WORKER + added + evidence)
    assert len(worker.load_config(tmp_path).sources) == 1


@pytest.mark.parametrize("added", ["", JOB_2], ids=RELEASES)
def test_job_toml(tmp_path: Path, added: str) -> None:
    (tmp_path / "job.toml").write_text(JOB + added)
    assert read_settings(tmp_path).entrypoint == ("python", "main.py")


def test_service_toml(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "a secret")
    (tmp_path / "service.toml").write_text(SERVICE)
    (tmp_path / "main.py").write_text("pass")
    assert read_service(tmp_path).settings.options.service.stop_seconds == 10


def test_agent_toml(tmp_path: Path) -> None:
    assert [each.access.owner for each in parse_settings(AGENT.encode(), tmp_path).files] == [3, 1]


def test_collateral_toml(tmp_path: Path) -> None:
    (tmp_path / "collateral.toml").write_text(COLLATERAL)
    (tmp_path / "signer.json").touch()
    assert CollateralFolder(tmp_path).addresses["amd"] == "https://mirror.example/a"


def test_cluster_yaml() -> None:
    assert read_declaration(CLUSTER.replace("WORDS", words_of("5a" * 32)).encode()).threshold == 2


def test_pipelines():
    assert len(parse_pipeline((ROWS + INPUT).encode()).columns) == 8
    assert len(parse_pipeline(ROWS.encode()).columns) == 8
    assert len(parse_pipeline(AGGREGATES.encode()).aggregates) == 4


def test_admission_toml(tmp_path: Path) -> None:
    assert admission.parse_config(ADMISSION.encode(), tmp_path)[0].grace_seconds == 2


@pytest.mark.parametrize(
    ("group", "name"),
    [
        ("console_scripts", "keyquorum"),
        ("console_scripts", "keyquorum-admission"),
        ("console_scripts", "keyquorum-coordinator"),
        ("console_scripts", "keyquorum-custodian"),
        ("console_scripts", "keyquorum-worker"),
        ("keyquorum.commands", "local"),
    ],
)
def test_entry_points(group: str, name: str) -> None:
    assert callable(entry_points(group=group)[name].load())
