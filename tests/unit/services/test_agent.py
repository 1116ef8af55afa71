"""The agent's settings, its HTTP interface, and its place in pods."""

import copy
from pathlib import Path
from types import SimpleNamespace

import kubernetes_validate
import pytest
import yaml

from keyquorum.services.folder import read_service
from keyquorum_admission.review import Webhook
from keyquorum_core.attestation.registers import measurements
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.job.service import Service
from keyquorum_gpu_worker.services.folder import ServiceFolder
from keyquorum_gpu_worker.services.http_interface import SecretServer
from keyquorum_gpu_worker.services.session import AgentSession
from keyquorum_gpu_worker.services.settings import AgentSettings, parse_settings
from tests.support.agents import describe
from tests.support.samples.admission import APP_IMAGE, ask, completed, review, rules
from tests.support.software import write
from tests.support.vendors import azure, genuine

EXAMPLE = yaml.safe_load((Path(__file__).parents[3] / "examples/model_server/deployment.yaml").read_text())
KEY = "/cdh/resource/default/key/1"


def answer(line, peer="127.0.0.1", over=False, headers=""):
    resources = SecretServer({"default/key/1": b"\0\xff", "PLAIN": b"x"}, lambda: over)
    return resources.answer(f"{line} HTTP/1.1\r\n{headers}\r\n".encode(), peer)


@pytest.mark.parametrize(
    ("status", "lines"),
    [
        (200, [f"GET {KEY}", f"GET {KEY}?a=1&b=2", "GET /info", "GET /cdh/resource/keyquorum/secret/PLAIN"]),
        (404, ["GET /", "GET /cdh/resource", "GET /cdh/other/a/b", "GET /aa/evidence?runtime_data=a", "POST /aa/aael"]),
        (404, [f"GET {KEY}2", f"GET {KEY}/", f"GET {KEY}/../1"]),
        (405, [f"POST {KEY}", "DELETE /info"]),
        (400, ["GET", f"GET  {KEY}"]),
    ],
)
def test_statuses_are_those_of_confidential_containers(status, lines):
    assert {int(answer(line).split()[1]) for line in lines} == {status}


def test_secrets_go_only_to_this_machine_and_only_under_a_lease():
    assert answer(f"GET {KEY}").endswith(b"\r\n\r\n\0\xff")
    assert b"application/octet-stream" in answer(f"GET {KEY}", "::1")
    assert answer(f"GET {KEY}", "::").endswith(b"\r\n\r\nForbidden")
    assert answer(f"GET {KEY}", over=True).endswith(b"\r\n\r\nService Unavailable")


@pytest.mark.parametrize(
    ("status", "hosts"),
    [
        (200, ["localhost", "LOCALHOST:8006", "127.0.0.1:8006", "127.0.0.2", "[::1]:8006 "]),
        (421, ["pictures.example:8006", "localhost.example", "127.0.0.1.example", "0.0.0.0:8006", ""]),
        (421, ["localhost\r\nhOST:pictures.example"]),
    ],
)
def test_the_port_answers_only_loopback_names(status, hosts):
    for host in hosts:
        said = answer(f"GET {KEY}", headers=f"Accept: */*\r\nHost: {host}\r\n")
        assert (int(said.split()[1]), said.endswith(b"\0\xff")) == (status, status == 200), host


def test_the_socket_answers_any_name():
    assert answer(f"GET {KEY}", None, headers="Host: agent\r\n").endswith(b"\0\xff")


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ('listen = "0.0.0.0:8006"', "loopback"),
        ('command = ["sh"]', "command"),
        ("mode = 400", "quotation marks"),
        ('mode = "4755"', "octal"),
        ('owner = "no such user"', "this machine knows"),
        ('files = [{secret = "a", path = "/dev/console"}]', "relative"),
        ('files = [{secret = "a", path = "b/../../a"}]', "relative"),
        ('files = [{secret = "a", path = "b/c"}, {data = "a", path = "b"}]', "overlap"),
    ],
)
def test_bad_agent_settings(text, error):
    with pytest.raises(KeyquorumError, match=error):
        parse_settings(text.encode(), Path("/"))


@pytest.mark.parametrize(
    ("given", "error"),
    [
        ({"more": ""}, "either an entrypoint"),
        ({"more": 'shared = true\nentrypoint = "sh"'}, "either an entrypoint"),
        ({"more": 'shared = "false"'}, "true or false"),
        ({"more": 'shared = true\nsecrets.A = "value"'}, "service.toml: bad field 'secrets.A'"),
        ({"machine": ""}, "tpm2.pcr9"),
        ({"machine": 'tpm2.pcr9 = "AB"'}, "lower-case hex"),
    ],
)
def test_bad_services(tmp_path, given, error):
    with pytest.raises(KeyquorumError, match=error):
        read_service(describe(tmp_path, "a", **given))


def test_plaintext_is_only_in_memory_and_its_erasure_follows_no_links(tmp_path):
    with pytest.raises(KeyquorumError, match="not in memory"):
        ServiceFolder.shared(Path("/proc/keyquorum"))
    write(tmp_path, {"files/a/b": "secret", "other/c": "kept"})
    (tmp_path / "files/folder").symlink_to(tmp_path / "other")
    (tmp_path / "files/file").symlink_to(tmp_path / "other/c")
    ServiceFolder(tmp_path).erase()
    assert [path.read_text() for path in tmp_path.rglob("*") if path.is_file()] == ["kept"]


def test_an_owner_can_name_the_registers_of_every_platform():
    for kind, evidence, names in (
        ("tdx", genuine.own_tdx().parts["quote"], {"mrtd", "rtmr3", "mrconfigid"}),
        ("nitro", genuine.own_nitro().parts["document"], {"pcr0", "pcr2"}),
        ("tpm2", genuine.own_tpm2().judge_then.keywords["template"].to_bytes(), {"pcr7"}),
        (azure.SNP, azure.as_json(azure.parts(azure.SNP)), {"measurement", "pcr11"}),
    ):
        found = measurements(kind, evidence)
        assert names <= set(found)
        assert Service(name="a", machines=({f"{kind}.{name}": value.hex() for name, value in found.items()},))


def test_the_example_gets_the_agent_before_its_own_containers():
    example = yaml.safe_load(yaml.safe_dump(EXAMPLE))
    example["spec"]["template"]["spec"]["initContainers"] = [{"name": "prepare", "image": APP_IMAGE}]
    assert "MARK" in rules(ask(Webhook.VALIDATE, review(example)))
    made = completed(example)
    kubernetes_validate.validate(made, "1.37", strict=True)
    assert completed(made) == made
    assert not rules(ask(Webhook.VALIDATE, review(made)))
    spec = made["spec"]["template"]["spec"]
    agent, *others = spec["initContainers"] + spec["containers"]
    assert (agent["args"][-1], agent["restartPolicy"]) == ("--service=alice/model-server", "Always")
    mount = {"name": "keyquorum-service", "mountPath": "/run/keyquorum", "readOnly": True}
    assert [each["volumeMounts"] for each in others] == [[mount]] * 2


@pytest.mark.parametrize(
    ("change", "rule"),
    [
        (lambda spec: spec["initContainers"][0]["args"].append("--service=bob/other"), "WORKER"),
        (lambda spec: spec["initContainers"][0].update(image=APP_IMAGE), "IMAGE"),
        (lambda spec: spec["containers"][0]["volumeMounts"][0].pop("readOnly"), "HOST"),
        (lambda spec: spec["containers"][0]["volumeMounts"][0].update(name="keyquorum-config"), "HOST"),
        (lambda spec: spec["containers"][0].update(name="keyquorum-worker"), "WORKER"),
        (lambda spec: spec["initContainers"].insert(0, spec["containers"][0] | {"name": "early"}), "UNGATED"),
        (lambda spec: spec["volumes"][1].update(emptyDir={}), "WORKER"),
        (lambda spec: spec["volumes"].append({"name": "keyquorum-memory", "hostPath": {"path": "/"}}), "WORKER"),
    ],
)
def test_a_pod_cannot_change_its_agent(change, rule):
    made = completed({"apiVersion": "v1", "kind": "Pod", **EXAMPLE["spec"]["template"]})
    change(made["spec"])
    assert rules(ask(Webhook.VALIDATE, review(made))) == {rule}


class Versions:
    """Each fetch gets the next version. Its lease ends with that version's error."""

    sources = SimpleNamespace(development=False)
    manifest = SimpleNamespace(
        service=SimpleNamespace(name="model", shared=True), options=SimpleNamespace(private=True, packages=None)
    )

    def __init__(self, ids, errors):
        self._ids = iter(ids)
        self._errors = errors
        self.asked = []

    def for_another_version(self):
        return copy.copy(self)

    async def fetch(self, wanted):
        self.binding = SimpleNamespace(job_id=next(self._ids))
        return b"bundle"

    async def lease(self):
        self.asked.append(self.binding.job_id)
        raise RefusedError(self._errors[self.binding.job_id], "no lease")


@pytest.mark.parametrize(
    ("wanted", "fetched", "refusal", "asked"),
    [
        ("alice/model", ["old", "new"], Reason.REVOKED, ["old", "new"]),
        ("alice/model", ["old", "old"], Reason.REVOKED, ["old"]),
        ("alice/model", ["old", "new"], Reason.POLICY, ["old"]),
        ("old", ["old", "new"], Reason.REVOKED, ["old"]),
    ],
    ids=["updated", "revoked", "refused", "by its id"],
)
async def test_an_agent_that_starts_during_an_update_asks_for_the_new_version(
    tmp_path, wanted, fetched, refusal, asked
):
    session = AgentSession(AgentSettings(service=wanted), ServiceFolder(tmp_path), None)
    errors = {"old": refusal, "new": Reason.QUOTA}
    session._leasing = Versions(fetched, errors)
    with pytest.raises(RefusedError) as raised:
        await session._first()
    assert session._leasing.asked == asked
    assert raised.value.reason is errors[asked[-1]]
