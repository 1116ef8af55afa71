"""The gateway with the real programs that were written for Vault, and beside a real Vault."""

import json
import os
import re
import shutil
from base64 import b64decode
from contextlib import contextmanager
from types import SimpleNamespace

import httpx
import hvac
import pytest
import yaml

from keyquorum_local.cluster import Process
from keyquorum_local.layout import program
from keyquorum_runtime.listeners.ports import choose_port
from tests.support import forked
from tests.support.cluster import deciding, operator_of
from tests.support.outside.deployment import ROOT
from tests.support.outside.programs import running, until
from tests.support.outside.vault import QUIET, ROOT_TOKEN, limited_token, real_vault, run, seal_status
from tests.support.processes.gateway import Gateway, allow, b64, command, key_service

SECRET = "a secret of the application 4711"
PLAIN = b64(SECRET.encode())
FORBID = '@id("none") forbid(principal, action, resource);'
SEALED_VAULT = """
storage "file" {{ path = "data" }}
listener "tcp" {{
  address     = "{address}"
  tls_disable = true
}}
disable_mlock      = true
disable_clustering = true
api_addr           = "http://{address}"
seal "transit" {{
  address    = "{gateway}"
  mount_path = "transit"
  key_name   = "unseal"
}}
"""
ENCRYPTED_STATE = """
terraform {{
  encryption {{
    key_provider "openbao" "quorum" {{
      key_name = "app"
      address  = "{gateway}"
    }}
    method "aes_gcm" "quorum" {{ keys = key_provider.openbao.quorum }}
    state {{ method = method.aes_gcm.quorum }}
  }}
}}
output "secret" {{ value = "{secret}" }}
"""


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    folder = tmp_path_factory.mktemp("gateway")
    config = folder / "gateway.toml"
    token = allow(config, "tools", "app", "unseal", "missing")  # the cluster has no key "missing"
    options = "--timeout=60s", f"--listen=127.0.0.1:{choose_port()}"
    with key_service(folder, "app", "unseal") as cluster, Gateway(cluster, config, *options) as gateway:
        variables = {"VAULT_ADDR": gateway.url, "VAULT_TOKEN": token}
        yield SimpleNamespace(cluster=cluster, config=config, gateway=gateway, token=token, variables=variables)


def refusing(scene):
    return deciding(scene.cluster, operator_of(scene.cluster), FORBID, *scene.cluster.cluster.custodians)


def test_three_commands_lead_to_sops(scene, tmp_path):
    layout, address = scene.cluster.layout, f"127.0.0.1:{choose_port()}"
    assert command(scene.cluster, "key", "create", "sops").returncode == 0
    allowed = command(
        scene.cluster, *["gateway", "allow", "me", "--key", "sops", "--classification", "research"], cwd=tmp_path
    )
    serve = [*program("keyquorum"), "gateway", "serve", f"--config={tmp_path}/gateway.toml", f"--listen={address}"]
    variables = {"KEYQUORUM_PROFILE": str(layout.profile), "KEYQUORUM_PASSPHRASE": layout.owner_passphrase.read_text()}
    gateway = Process("gateway", serve, tmp_path / "gateway.log", os.environ | variables, spawn=forked.Popen)

    def sops(*arguments, **more):
        return run(tmp_path, "sops", *arguments, **{"VAULT_TOKEN": allowed.stdout.strip(), **more})

    (tmp_path / "plain.yaml").write_text(f"password: {SECRET}\n")
    gateway.launch()
    try:
        gateway.wait_ready()
        encrypted = sops("encrypt", "--hc-vault-transit", f"http://{address}/v1/transit/keys/sops", "plain.yaml")
        assert SECRET not in encrypted
        assert yaml.safe_load(encrypted)["sops"]["hc_vault"][0]["enc"].startswith("vault:v1:")
        (tmp_path / "encrypted.yaml").write_text(encrypted)
        assert sops("decrypt", "encrypted.yaml") == f"password: {SECRET}\n"
        assert "403" in sops("decrypt", "encrypted.yaml", fails=True, VAULT_TOKEN="dummy")
        with refusing(scene):
            assert "POLICY" in sops("decrypt", "encrypted.yaml", fails=True)
    finally:
        gateway.stop()
    calls = [each for each in map(json.loads, gateway.log.read_text().splitlines()) if each["event"] == "call"]
    assert [each["status"] for each in calls] == [200, 200, 403, 403]  # SOPS repeats no refused call


def test_the_vault_command(scene, tmp_path):
    def vault(line, **more):
        return run(tmp_path, "vault", *line.split(), **scene.variables, **more).strip()

    ciphertext = vault(f"write -field=ciphertext transit/encrypt/app plaintext={PLAIN} associated_data=YQ==")
    again = vault(f"write -field=ciphertext transit/rewrap/app ciphertext={ciphertext} associated_data=YQ==")
    assert vault(f"write -field=plaintext transit/decrypt/app ciphertext={again} associated_data=YQ==") == PLAIN
    assert len(b64decode(vault("write -field=plaintext transit/datakey/plaintext/app bits=128"))) == 16
    assert vault("write -f -field=key_version transit/datakey/wrapped/app") == "1"
    assert vault("read -field=latest_version transit/keys/app") == "1"
    assert json.loads(vault("list -format=json transit/keys")) == ["app", "missing", "unseal"]
    assert "tools" in vault("token lookup")
    assert vault("write -f -field=latest_version transit/keys/app") == "1"
    assert "keyquorum key create missing" in vault("write -f transit/keys/missing", fails=True)
    assert "UNSEAL" in vault(f"write transit/decrypt/app ciphertext={ciphertext}", fails=True)
    assert "keyquorum key" in vault("write -f transit/keys/app/rotate", fails=True)
    assert "does not have this route" in vault("secrets list", fails=True)


def test_vault_status_needs_no_token_and_vault_login_stores_one(scene, tmp_path):
    def vault(*words):
        return run(tmp_path, "vault", *words, VAULT_ADDR=scene.gateway.url)

    assert json.loads(vault("status", "-format=json"))["sealed"] is False
    assert "keyquorum" in vault("status")
    assert "Success" in vault("login", scene.token)
    assert (tmp_path / ".vault-token").read_text() == scene.token
    assert vault("write", "-field=ciphertext", "transit/encrypt/app", f"plaintext={PLAIN}").startswith("vault:v1:")


@pytest.mark.parametrize("kind", ["unix", "tls"])
def test_the_vault_command_over_a_unix_socket_and_over_tls(scene, tmp_path, kind):
    request = "req -x509 -newkey ed25519 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
    run(tmp_path, "openssl", *request.split(), "-keyout", "tls.key", "-out", "tls.crt")
    options = {
        "unix": [f"--listen=unix:{tmp_path}/transit.sock"],
        "tls": [f"--tls-certificate={tmp_path}/tls.crt", f"--tls-key={tmp_path}/tls.key"],
    }
    ciphertext = scene.gateway.data(scene.token, "encrypt/app", plaintext=PLAIN)["ciphertext"]
    line = f"write -field=plaintext transit/decrypt/app ciphertext={ciphertext}".split()
    with Gateway(scene.cluster, scene.config, *options[kind], name=kind) as second:
        assert second.url.startswith({"unix": "unix:///", "tls": "https://"}[kind])
        variables = {"VAULT_ADDR": second.url, "VAULT_CACERT": "tls.crt"}
        assert run(tmp_path, "vault", *line, VAULT_TOKEN=scene.token, **variables).strip() == PLAIN
        assert "permission denied" in run(tmp_path, "vault", *line, VAULT_TOKEN="dummy", fails=True, **variables)


def test_a_vault_unseals_itself_only_with_the_quorum(scene, tmp_path):
    address = f"127.0.0.1:{choose_port()}"
    url = f"http://{address}"
    (tmp_path / "vault.hcl").write_text(SEALED_VAULT.format(address=address, gateway=scene.gateway.url))

    def server(ready):
        variables = {"VAULT_TOKEN": scene.token, **QUIET}
        return running("vault", "server", "-config=vault.hcl", folder=tmp_path, ready=ready, **variables)

    def unsealed():
        return seal_status(url) is not None and httpx.get(f"{url}/v1/sys/health", trust_env=False).status_code == 200

    def vault(line, **more):
        return run(tmp_path, "vault", *line.split(), VAULT_ADDR=url, **more)

    with server(lambda: seal_status(url)):
        made = vault("operator init -recovery-shares=1 -recovery-threshold=1 -format=json")
        root = json.loads(made)["root_token"]
        until(unsealed, "Vault to unseal")
        vault("write cubbyhole/a value=kept", VAULT_TOKEN=root)
    with refusing(scene):
        assert "POLICY" in vault("server -config=vault.hcl", fails=True, VAULT_TOKEN=scene.token)
    with scene.cluster.connect() as client:
        client.key_rotate("unseal")
    with server(unsealed):
        assert vault("read -field=value cubbyhole/a", VAULT_TOKEN=root).strip() == "kept"
        until(lambda: "upgrading stored keys" in (tmp_path / "vault.log").read_text(), "Vault to follow the rotation")
    with scene.cluster.connect() as client, client.cipher("unseal", name="unseal", classification="research") as cipher:
        until(lambda: b"vault:v2:" in b64decode(stored_keys(tmp_path)), "the root key under epoch 2")
        cipher.set_oldest(2)
    with server(unsealed):
        assert seal_status(url)["type"] == "transit"
    with new_machine(scene), server(unsealed):
        assert vault("read -field=value cubbyhole/a", VAULT_TOKEN=root).strip() == "kept"


def stored_keys(folder):
    return json.loads((folder / "data/core/hsm/_barrier-unseal-keys").read_text())["Value"]


@contextmanager
def new_machine(scene):
    """One custodian is away, and the gateway comes back at its address without its state."""
    away, gateway = scene.cluster.cluster.custodians["jp-1"], scene.gateway
    gateway.process.stop()
    away.stop()
    shutil.rmtree(scene.cluster.layout.root / "state")
    try:
        gateway.start()
        yield
    finally:
        scene.cluster.cluster.start([away])


def test_opentofu_encrypts_its_state(scene, tmp_path):
    def tofu(line, **more):
        return run(tmp_path, "tofu", *line.split(), **{"BAO_TOKEN": scene.token, **more})

    (tmp_path / "main.tf").write_text(ENCRYPTED_STATE.format(gateway=scene.gateway.url, secret=SECRET))
    tofu("init")
    tofu("apply -auto-approve")
    state = (tmp_path / "terraform.tfstate").read_text()
    assert ("encrypted_data" in json.loads(state), SECRET in state) == (True, False)
    assert tofu("output -raw secret") == SECRET
    assert "permission denied" in " ".join(tofu("output -no-color secret", fails=True, BAO_TOKEN="dummy").split())
    with new_machine(scene):
        assert tofu("output -raw secret") == SECRET
        tofu("apply -auto-approve")


@pytest.fixture
def python_client(scene, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    client = hvac.Client(scene.gateway.url, scene.token)
    yield client
    client.adapter.close()


def test_hvac(scene, python_client):
    transit = python_client.secrets.transit
    assert python_client.is_authenticated()
    assert (python_client.sys.is_initialized(), python_client.sys.is_sealed()) == (True, False)
    assert python_client.sys.read_health_status().status_code == 200
    transit.create_key("app")
    ciphertext = transit.encrypt_data("app", PLAIN, associated_data="YQ==")["data"]["ciphertext"]
    assert transit.decrypt_data("app", ciphertext, associated_data="YQ==")["data"]["plaintext"] == PLAIN
    made = transit.generate_data_key("app", "plaintext")["data"]
    moved = transit.rewrap_data("app", made["ciphertext"])["data"]["ciphertext"]
    (opened,) = transit.decrypt_data("app", batch_input=[{"ciphertext": moved}])["data"]["batch_results"]
    assert opened["plaintext"] == made["plaintext"]
    assert transit.read_key("app")["data"]["latest_version"] == 1
    assert "app" in transit.list_keys()["data"]["keys"]
    with pytest.raises(hvac.exceptions.InvalidRequest, match="UNSEAL"):
        transit.decrypt_data("app", ciphertext)
    with pytest.raises(hvac.exceptions.Forbidden):
        transit.encrypt_data("other", PLAIN)
    with pytest.raises(hvac.exceptions.InvalidPath, match="does not have this route"):
        transit.sign_data("app", PLAIN)
    python_client.token = "dummy"
    assert not python_client.is_authenticated()


def test_tink_wraps_its_data_keys(python_client):
    tink = pytest.importorskip("tink")
    aead = pytest.importorskip("tink.aead")
    hcvault = pytest.importorskip("tink.integration.hcvault")
    aead.register()
    remote = hcvault.new_aead("transit/keys/app", python_client)
    envelope = aead.KmsEnvelopeAead(aead.aead_key_templates.AES256_GCM, remote)
    ciphertext = envelope.encrypt(SECRET.encode(), b"row 1")
    assert b"vault:v1:" in ciphertext
    assert envelope.decrypt(ciphertext, b"row 1") == SECRET.encode()
    with pytest.raises(tink.TinkError):
        remote.decrypt(b"vault:v1:AAAA", b"")


def test_the_guide_moves_files_and_ciphertexts_in_from_vault_and_out_again(scene, tmp_path):
    page = (ROOT / "docs/guides/owner/from-vault.md").read_text()
    token, move_in, move_out, files, raw = re.findall(r"```sh\n(.*?)```", page, re.DOTALL)
    (tmp_path / "gateway.toml").symlink_to(scene.config)
    (tmp_path / "secrets.yaml").write_text(f"password: {SECRET}\n")
    lines = tmp_path / "ciphertexts.txt"
    with real_vault(tmp_path, "app") as root:
        old, new = str(root.base_url).rstrip("/"), scene.gateway.url
        variables = {"VAULT_ADDR": old, "GATEWAY": new, "VAULT_TOKEN": ROOT_TOKEN}

        def shell(script, **more):
            return run(tmp_path, "bash", "-c", script, **variables, **more)

        def opened_by(url):
            """Only this server is named in the file, and it opens all."""
            (named,) = yaml.safe_load((tmp_path / "secrets.yaml").read_text())["sops"]["hc_vault"]
            assert (named["vault_address"], shell("sops decrypt secrets.yaml")) == (url, f"password: {SECRET}\n")
            decrypt = f"vault write -address={url} -field=plaintext transit/decrypt/app ciphertext="
            return [shell(decrypt + each) for each in lines.read_text().splitlines()]

        shell(f"sops encrypt --in-place --hc-vault-transit {old}/v1/transit/keys/app secrets.yaml")
        made = [root.put("/v1/transit/encrypt/app", json={"plaintext": each}).json() for each in (PLAIN, "YQ==")]
        lines.write_text("\n".join(each["data"]["ciphertext"] for each in made))
        variables["VAULT_TOKEN"] = shell(f'set -e\n{token}echo; echo "$VAULT_TOKEN"').split()[-1]
        until(lambda: scene.gateway.call(variables["VAULT_TOKEN"], "keys", "LIST").is_success, "the new token")
        missed = scene.gateway.call(scene.token, "decrypt/app", ciphertext=made[0]["data"]["ciphertext"])
        assert "MALFORMED: keyquorum has not made this ciphertext: it is from a Vault" in missed.text

        before = lines.read_text()
        shell(move_out + raw, fails=True)  # the wrong direction loses nothing
        assert lines.read_text() == before
        for direction, url in ((move_in, new), (move_out, old)):
            shell(direction + files)
            shell(direction + raw)
            assert opened_by(url) == [PLAIN, "YQ=="]
        shell("keyquorum gateway revoke mover && vault token revoke -self")


def shape(value):
    """A JSON value with types in place of its texts and numbers. Lists of texts, such as errors, are one shape."""
    if isinstance(value, dict):
        return {name: shape(each) for name, each in value.items()}
    if isinstance(value, list) and all(isinstance(each, str) for each in value):
        return "texts"
    return [shape(each) for each in value] if isinstance(value, list) else type(value).__name__


def requests(ciphertext, bound):
    """``ciphertext`` is the server's own. ``bound`` is one with the associated data "a"."""
    good, bad = {"plaintext": PLAIN, "reference": "good"}, {"plaintext": "!", "reference": "bad"}
    mixed = [{"ciphertext": ciphertext, "reference": "good"}, {"ciphertext": bound, "reference": "bad"}]
    return {
        "encrypt": ("PUT", "encrypt/app", {"plaintext": PLAIN}),
        "encrypt by POST": ("POST", "encrypt/app", {"plaintext": PLAIN, "context": ""}),
        "empty plaintext": ("PUT", "encrypt/app", {"plaintext": ""}),
        "base64 in lines": ("PUT", "encrypt/app", {"plaintext": f"{PLAIN[:8]}\n{PLAIN[8:]}\n"}),
        "missing plaintext": ("PUT", "encrypt/app", {}),
        "bad base64": ("PUT", "encrypt/app", bad),
        "unpadded base64": ("PUT", "encrypt/app", {"plaintext": "YQ"}),
        "no JSON": ("PUT", "encrypt/app", b"{"),
        "an unknown member": ("PUT", "encrypt/app", {"plaintext": PLAIN, "colour": "red"}),
        "the newest version": ("PUT", "encrypt/app", {"plaintext": PLAIN, "key_version": "1"}),
        "a later version": ("PUT", "encrypt/app", {"plaintext": PLAIN, "key_version": 9}),
        "a key that is not allowed": ("PUT", "encrypt/other", good),
        "decrypt": ("PUT", "decrypt/app", {"ciphertext": ciphertext}),
        "another context": ("PUT", "decrypt/app", {"ciphertext": ciphertext, "context": "YQ=="}),
        "associated data": ("PUT", "decrypt/app", {"ciphertext": bound, "associated_data": "YQ=="}),
        "wrong associated data": ("PUT", "decrypt/app", {"ciphertext": bound, "associated_data": "Yg=="}),
        "missing ciphertext": ("PUT", "decrypt/app", {}),
        "bad prefix": ("PUT", "decrypt/app", {"ciphertext": ciphertext[1:]}),
        "another version": ("PUT", "decrypt/app", {"ciphertext": ciphertext.replace(":v1:", ":v2:")}),
        "cut ciphertext": ("PUT", "decrypt/app", {"ciphertext": ciphertext[:-8]}),
        "decrypt with an unknown key": ("PUT", "decrypt/missing", {"ciphertext": ciphertext}),
        "rewrap": ("PUT", "rewrap/app", {"ciphertext": ciphertext}),
        "data key": ("PUT", "datakey/plaintext/app", b""),
        "wrapped data key": ("PUT", "datakey/wrapped/app", {"bits": 512}),
        "100 bits": ("PUT", "datakey/plaintext/app", {"bits": 100}),
        "data key of an unknown key": ("PUT", "datakey/plaintext/missing", {}),
        "read": ("GET", "keys/app", b""),
        "read an unknown key": ("GET", "keys/missing", b""),
        "list": ("LIST", "keys", b""),
        "list by GET": ("GET", "keys?list=true", b""),
        "batch": ("PUT", "encrypt/app", {"batch_input": [good, {"plaintext": ""}]}),
        "empty batch": ("PUT", "encrypt/app", {"batch_input": []}),
        "batch with a bad item": ("PUT", "encrypt/app", {"batch_input": [good, bad]}),
        "partial status": ("PUT", "encrypt/app", {"batch_input": [good, bad], "partial_failure_response_code": 207}),
        "only bad items": ("PUT", "encrypt/app", {"batch_input": [bad], "partial_failure_response_code": 207}),
        "decrypt a mixed batch": ("PUT", "decrypt/app", {"batch_input": mixed}),
        "rewrap a batch": ("PUT", "rewrap/app", {"batch_input": mixed[:1]}),
    }


def answers(url, token):
    with httpx.Client(base_url=f"{url}/v1/transit/", headers={"X-Vault-Token": token}, trust_env=False) as client:

        def ask(method, route, body, **more):
            content = body if isinstance(body, bytes) else json.dumps(body)
            answer = client.request(method, route, content=content, timeout=60, **more)
            document = answer.json()
            document.pop("warnings", None)  # the gateway warns more often
            return answer.status_code, document

        own = [
            ask("PUT", "encrypt/app", {"plaintext": PLAIN, **more})[1]["data"]["ciphertext"]
            for more in ({}, {"associated_data": "YQ=="})
        ]
        found = {name: ask(*request) for name, request in requests(*own).items()}
        found["wrong token"] = ask("PUT", "encrypt/app", {"plaintext": ""}, headers={"X-Vault-Token": "wrong"})
        assert ask("PUT", "encrypt/app", {"plaintext": b64(bytes(1 << 20))})[0] >= 400
    return {name: (status, shape(document)) for name, (status, document) in found.items()}


def test_a_real_vault_answers_with_the_same_statuses_and_shapes(scene, tmp_path):
    with real_vault(tmp_path, "app") as root:
        real = answers(str(root.base_url).rstrip("/"), limited_token(root, "app", "missing"))
    own = answers(scene.gateway.url, scene.token)
    assert (own.pop("no JSON")[0], real.pop("no JSON")[0]) == (400, 500)  # clients would repeat a 500
    assert {name: (own[name], real[name]) for name in real if own[name] != real[name]} == {}
    assert {status for status, _ in real.values()} == {200, 207, 400, 403, 404}
