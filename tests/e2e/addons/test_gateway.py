"""Real gateways in front of a real "3 of 5" cluster. tests/interop has the tests with other people's programs."""

import json
import os
import re
import signal
import socket as sockets
import threading
from base64 import b64decode
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from types import SimpleNamespace

import grpc
import pytest

from keyquorum.addons.gateway.callers import remove_caller
from keyquorum_protos.v1 import kubernetes_kms_pb2 as pb
from keyquorum_protos.v1.kubernetes_kms_pb2_grpc import KeyManagementServiceStub
from tests.support.cluster import deciding, eventually, operator_of
from tests.support.custodian import PASSPHRASE
from tests.support.processes.gateway import Gateway, allow, b64, command, key_service
from tests.support.processes.two_owners import add_hospital

pytestmark = pytest.mark.slow

SECRET = b"a secret of the application 4711"
PLAIN = b64(SECRET)
FORBID = '@id("none") forbid(principal, action, resource);'
MORE_KEYS = "".join(
    f'[keys.{name}]\nkey = "app"\nclassification = "research"\n{more}\n'
    for name, more in {"other": "", "fast": 'reuse = "1h"', "brief": 'reuse = "2s"', "rows": "derived = true"}.items()
)


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    folder = tmp_path_factory.mktemp("gateway")
    config = folder / "gateway.toml"
    config.write_text(MORE_KEYS)
    allow(config, "first", "app", "rotated")
    token = allow(config, "all", "app", "rotated", "other", "fast", "brief", "rows")
    with key_service(folder, "app", "rotated") as running, Gateway(running, config, "--timeout=60s") as gateway:
        yield SimpleNamespace(running=running, config=config, gateway=gateway, token=token)


def encrypt(scene, key="app", gateway=None, **more):
    return (gateway or scene.gateway).data(scene.token, f"encrypt/{key}", plaintext=PLAIN, **more)["ciphertext"]


def decrypt(scene, ciphertext, key="app", gateway=None, **more):
    return (gateway or scene.gateway).call(scene.token, f"decrypt/{key}", ciphertext=ciphertext, **more)


def plaintext_of(answer):
    assert answer.status_code == 200, answer.text
    return answer.json()["data"]["plaintext"]


def refused(answer, status, reason):
    assert (answer.status_code, answer.json()["errors"][0].partition(":")[0]) == (status, reason), answer.text
    return answer.json()["errors"][0]


def admitted(scene, name, *keys, **options):
    token = allow(scene.config, name, *keys, **options)
    eventually(lambda: "unknown" not in scene.gateway.call(token, "keys", "LIST").text, "the gateway reads its file")
    return token


def own_gateway(scene, tmp_path, *options, key="app", **settings):
    """Another gateway, which has only one key, and the same token."""
    digest = re.search(r"\[callers.all\]\n(token_sha256.*)", scene.config.read_text())[1]
    members = "".join(f'{name} = "{value}"\n' for name, value in {"classification": "research", **settings}.items())
    text = f'[keys.{key}]\n{members}[callers.all]\n{digest}\nkeys = ["{key}"]\nactions = ["encrypt", "decrypt"]\n'
    (tmp_path / "gateway.toml").write_text(text)
    return Gateway(scene.running, tmp_path / "gateway.toml", *options)


@contextmanager
def paused(*processes):
    for each in processes:
        os.kill(each.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for each in processes:
            os.kill(each.pid, signal.SIGCONT)


@pytest.mark.quick
def test_the_library_opens_what_the_gateway_encrypted(scene):
    ciphertext = encrypt(scene, associated_data=b64(b"row 1"))
    assert plaintext_of(decrypt(scene, ciphertext, associated_data=b64(b"row 1"))) == PLAIN
    made = scene.gateway.data(scene.token, "datakey/plaintext/app", bits="512")
    assert len(b64decode(made["plaintext"])) == 64
    assert set(scene.gateway.data(scene.token, "datakey/wrapped/app")) == {"ciphertext", "key_version"}
    with scene.running.connect() as client, client.cipher("app", name="app", classification="research") as cipher:
        assert cipher.decrypt(b64decode(ciphertext.removeprefix("vault:v1:")), b"row 1") == SECRET
        assert b64(cipher.decrypt(b64decode(made["ciphertext"].removeprefix("vault:v1:")))) == made["plaintext"]


def test_a_changed_cut_or_foreign_ciphertext_is_the_callers_error(scene):
    ciphertext = encrypt(scene)
    raw = b64decode(ciphertext.removeprefix("vault:v1:"))
    for place in range(0, len(raw), 7):
        changed = raw[:place] + bytes([raw[place] ^ 1]) + raw[place + 1 :]
        assert decrypt(scene, f"vault:v1:{b64(changed)}").status_code == 400, place
    refused(decrypt(scene, f"vault:v1:{b64(raw[:-1])}"), 400, "UNSEAL")
    refused(decrypt(scene, f"vault:v1:{b64(raw[:20])}"), 400, "MALFORMED")
    refused(decrypt(scene, f"vault:v2:{b64(raw)}"), 400, "MALFORMED")
    refused(decrypt(scene, ciphertext, associated_data=b64(b"a")), 400, "UNSEAL")
    refused(decrypt(scene, ciphertext, "other"), 400, "UNKNOWN_KEY")  # although the cluster's key is the same


def test_only_a_derived_key_binds_the_context(scene):
    one, two = b64(b"one"), b64(b"two")
    ignored = decrypt(scene, encrypt(scene, context=one), context=two)
    assert (plaintext_of(ignored), ignored.json()["warnings"]) == (
        PLAIN,
        ["the gateway ignored these fields: context"],
    )
    ciphertext = encrypt(scene, "rows", context=one)
    assert plaintext_of(decrypt(scene, ciphertext, "rows", context=one)) == PLAIN
    refused(decrypt(scene, ciphertext, "rows", context=two), 400, "UNSEAL")
    refused(decrypt(scene, ciphertext, "rows", context=b64(b"o"), associated_data=b64(b"ne")), 400, "UNSEAL")
    refused(decrypt(scene, ciphertext, "rows"), 400, "MALFORMED")


def test_a_batch_keeps_its_order_and_reports_each_failure(scene):
    items = [{"plaintext": b64(b"%d" % each), "reference": str(each)} for each in range(1000)]
    made = scene.gateway.data(scene.token, "encrypt/app", batch_input=items)["batch_results"]
    asked = [{"ciphertext": each["ciphertext"], "reference": each["reference"]} for each in made]
    assert scene.gateway.data(scene.token, "decrypt/app", batch_input=asked)["batch_results"] == items
    mixed = [{"ciphertext": "a"}, asked[1], asked[2] | {"associated_data": PLAIN}]
    for status, more in ((400, {}), (207, {"partial_failure_response_code": 207})):
        answer = scene.gateway.call(scene.token, "decrypt/app", batch_input=mixed, **more)
        results = [(each["plaintext"], each.get("error", "")[:6]) for each in answer.json()["data"]["batch_results"]]
        assert (answer.status_code, results) == (status, [("", "MALFOR"), (b64(b"1"), ""), ("", "UNSEAL")])
        logged = scene.gateway.calls()[-1]
        assert (logged["status"], logged["items"], logged["failed"]) == (400, 3, 2)
    assert 'status="207"' not in scene.gateway.probe("/metrics").text
    refused(scene.gateway.call(scene.token, "encrypt/app", batch_input=[*items, items[0]]), 400, "MALFORMED")


def test_the_largest_requests_that_encrypt_also_decrypt(scene):
    for size, count in ((760, 1000), (786_000, 1)):
        items = [{"plaintext": b64(bytes(size))}] * count
        made = scene.gateway.data(scene.token, "encrypt/fast", batch_input=items)["batch_results"]
        opened = scene.gateway.data(scene.token, "decrypt/fast", batch_input=made)["batch_results"]
        assert [each["plaintext"] for each in opened] == [each["plaintext"] for each in items]


def test_a_program_checks_the_server_and_its_token_and_creates_its_key(scene):
    gateway = scene.gateway
    health = gateway.http.get(f"{gateway.url}/v1/sys/health")
    assert (health.status_code, health.json()["sealed"]) == (200, False)
    own = gateway.http.get(f"{gateway.url}/v1/auth/token/lookup-self", headers={"X-Vault-Token": scene.token})
    assert own.json()["data"]["id"] == scene.token
    made = gateway.call(scene.token, "keys/rows", "POST", type="aes256-gcm96", derived=True).json()
    assert (made["data"]["latest_version"], made["warnings"]) == (1, ["key rows already existed"])


@pytest.mark.parametrize(
    ("method", "route", "body", "status", "said"),
    [
        ("PUT", "encrypt/app", {"plaintext": b64(bytes(1 << 20))}, 413, "larger than 1048576 bytes"),
        ("PUT", "encrypt/app", {"batch_input": [{}] * 100_000}, 400, "too many values"),
        ("PUT", "encrypt/app", {"batch_input": [{"plaintext": ""}], "associated_data": PLAIN}, 400, "each item"),
        ("PUT", "encrypt/app", {"plaintext": "", "convergent_encryption": True}, 400, "does not support"),
        ("PUT", "encrypt/app", {"plaintext": "", "key_version": 2}, 400, "only the newest"),
        ("PUT", "encrypt/app", {"plaintext": SECRET.decode()}, 400, "base64"),
        ("PUT", "decrypt/app", {"ciphertext": b64(bytes(1200_000))}, 413, "larger than 1572864 bytes"),
        ("PUT", "decrypt/app", {"ciphertext": f"vault:v1:{b64(bytes(60))}"}, 400, "from a Vault"),
        ("PUT", "decrypt/app", {"ciphertext": f"vault:v1:{b64(bytes([0xC1]) * 90)}"}, 400, "from a Vault"),
        ("PUT", "keys/app", {"type": "ed25519"}, 400, "only encrypt"),
        ("PUT", "keys/app", {"exportable": True}, 400, "no keys with exportable"),
        ("PUT", "keys/app", {"derived": "true"}, 400, "not derived"),
        ("PUT", "sign/app", {}, 404, "does not have this route"),
        ("PUT", "keys/app/rotate", {}, 404, "keyquorum key"),
        ("GET", "export/encryption-key/app", {}, 404, "does not have this route"),
        ("DELETE", "keys/app", {}, 405, "keyquorum key"),
        ("GET", "decrypt/app", {}, 405, "PUT or POST"),
    ],
)
def test_what_the_gateway_cannot_do_gets_a_clear_error(scene, method, route, body, status, said):
    answer = scene.gateway.call(scene.token, route, method, **body)
    assert (answer.status_code, said in answer.json()["errors"][0]) == (status, True), answer.text
    assert SECRET.decode() not in answer.text


def test_each_caller_needs_its_token_and_has_only_its_keys_and_actions(scene):
    gateway, ciphertext = scene.gateway, encrypt(scene)
    url = f"{gateway.url}/v1/transit/decrypt/app"

    def ask(*headers):
        return gateway.http.put(url, headers=headers, json={"ciphertext": ciphertext})

    stored = re.search(r'token_sha256 = "(.*)"', scene.config.read_text())[1]
    for token in ("", "wrong", scene.token[:-1], stored):
        refused(ask(("X-Vault-Token", token)), 403, "ROLE")
    refused(ask(("X-Vault-Token", scene.token), ("X-Vault-Token", "second")), 403, "ROLE")
    refused(gateway.http.get(f"{gateway.url}/v1/sys/mounts"), 403, "ROLE")
    refused(ask(("X-Vault-Token", scene.token), ("X-Vault-Wrap-TTL", "60")), 400, "UNSUPPORTED")
    assert plaintext_of(ask(("Authorization", f"Bearer {scene.token}"))) == PLAIN

    ended = allow(scene.config, "ended", "app", until=1)
    writer = admitted(scene, "writer", "other", actions=["encrypt"])
    refused(ask(("X-Vault-Token", ended)), 403, "EXPIRED")
    own = gateway.data(writer, "encrypt/other", plaintext=PLAIN)["ciphertext"]
    for route in ("decrypt/other", "rewrap/other"):
        assert "may not" in refused(gateway.call(writer, route, ciphertext=own), 403, "ROLE")
    for key in ("app", "missing"):
        assert "may use only other" in refused(gateway.call(writer, f"encrypt/{key}", plaintext=""), 403, "ROLE")
    refused(gateway.call(writer, "keys/app", "GET"), 403, "ROLE")
    assert gateway.data(writer, "keys", "LIST") == {"keys": ["other"]}
    remove_caller(scene.config, "writer")
    eventually(lambda: gateway.call(writer, "keys", "LIST").status_code == 403, "the token ends")


def test_an_unusable_file_admits_nobody_until_it_is_corrected(scene):
    text = scene.config.read_text()
    scene.config.write_text(f"{text}\nhalf an edit")
    try:
        eventually(lambda: scene.gateway.probe("/readyz").status_code == 503, "the gateway reads its file")
        refused(scene.gateway.call(scene.token, "encrypt/fast", plaintext=""), 503, "UNAVAILABLE")
        health = f"{scene.gateway.url}/v1/sys/health"
        assert [scene.gateway.http.get(health + query).status_code for query in ("", "?sealedcode=299")] == [503, 299]
        assert "keyquorum_gateway_config_refused 1" in scene.gateway.probe("/metrics").text
    finally:
        scene.config.write_text(text)
    eventually(lambda: scene.gateway.probe("/readyz").status_code == 200, "the gateway reads its file again")
    encrypt(scene, "fast")


def test_each_call_has_a_line_and_a_metric_without_secrets(scene):
    gateway = scene.gateway
    before = len(gateway.calls())
    ciphertext = encrypt(scene, associated_data=PLAIN)
    answer = decrypt(scene, ciphertext, associated_data=PLAIN)
    gateway.call(scene.token, f"encrypt/{PLAIN}", plaintext=PLAIN)
    gateway.call(scene.token, f"{PLAIN}?token={scene.token}")
    gateway.call(PLAIN, "encrypt/app", plaintext=PLAIN)
    lines = gateway.calls()[before:]
    assert [tuple(map(each.get, ("caller", "operation", "key", "status", "reason"))) for each in lines] == [
        ("all", "encrypt", "app", 200, ""),
        ("all", "decrypt", "app", 200, ""),
        ("all", "encrypt", "", 403, "ROLE"),
        ("all", "unknown", "", 404, "UNSUPPORTED"),
        ("", "unknown", "", 403, "ROLE"),
    ]
    assert lines[1]["id"] == answer.json()["request_id"]
    metrics, log = gateway.probe("/metrics").text, gateway.process.log.read_text()
    assert 'keyquorum_gateway_calls_total{key="app",operation="decrypt",status="200"}' in metrics
    for secret in (SECRET.decode(), PLAIN, scene.token, ciphertext, scene.running.layout.owner_passphrase.read_text()):
        assert secret not in metrics + log
    assert "unexpected error" not in log


def test_a_call_that_cannot_be_logged_gets_no_plaintext(scene, tmp_path):
    (tmp_path / "gateway.log").symlink_to("/dev/full")
    with own_gateway(scene, tmp_path) as gateway:
        assert "cannot write its log" in refused(decrypt(scene, encrypt(scene), gateway=gateway), 503, "STORAGE")


@pytest.mark.quick
def test_after_a_rotation_old_ciphertexts_open_and_rewrap(scene):
    old = encrypt(scene, "rotated")
    with scene.running.connect() as client:
        client.key_rotate("rotated")
        assert encrypt(scene, "rotated").startswith("vault:v2:")
        new = scene.gateway.data(scene.token, "rewrap/rotated", ciphertext=old)
        assert (new["key_version"], plaintext_of(decrypt(scene, old, "rotated"))) == (2, PLAIN)
        with client.cipher("rotated", name="rotated", classification="research") as cipher:
            cipher.set_oldest(2)
    key = scene.gateway.data(scene.token, "keys/rotated", "GET")
    assert (key["latest_version"], key["min_decryption_version"], list(key["keys"])) == (2, 2, ["2"])
    refused(decrypt(scene, old, "rotated"), 400, "EPOCH")
    assert plaintext_of(decrypt(scene, new["ciphertext"], "rotated")) == PLAIN


def test_a_refusal_is_403_and_ends_reuse_only_when_its_time_is_over(scene):
    running = scene.running
    made = {key: encrypt(scene, key) for key in ("app", "fast", "brief")}
    with deciding(running, operator_of(running), FORBID, *running.cluster.custodians):
        eventually(lambda: decrypt(scene, made["brief"], "brief").status_code == 403, "the reused key ends")
        refused(decrypt(scene, made["app"]), 403, "POLICY")
        refused(scene.gateway.call(scene.token, "encrypt/app", batch_input=[{"plaintext": ""}] * 2), 403, "POLICY")
        assert plaintext_of(decrypt(scene, made["fast"], "fast")) == PLAIN
    eventually(lambda: decrypt(scene, made["app"]).status_code == 200, "the custodians read their policy")


def test_a_removed_delegate_loses_its_gateway_and_the_team_keeps_the_ciphertexts(scene, tmp_path):
    layout = scene.running.layout
    profile = add_hospital(layout)
    profile.write_text(f'{profile.read_text()}acts_for = "alice"\n')
    (tmp_path / "passphrase").write_text(PASSPHRASE)
    options = f"--profile={profile}", f"--passphrase-file={tmp_path}/passphrase"
    with scene.running.connect() as team:
        team.team_add("hospital", until="1h", actions=["encrypt", "decrypt"])
        with own_gateway(scene, tmp_path, *options, reuse="2s") as gateway:
            assert gateway.probe("/readyz").text == "ok\n"
            assert gateway.data(scene.token, "keys/app", "GET")["latest_version"] == 1
            assert plaintext_of(decrypt(scene, encrypt(scene), gateway=gateway)) == PLAIN
            ciphertext = encrypt(scene, gateway=gateway)
            team.team_remove("hospital")
            eventually(lambda: decrypt(scene, ciphertext, gateway=gateway).status_code != 200, "the reused key ends")
            refused(decrypt(scene, ciphertext, gateway=gateway), 403, "DELEGATION")
            refused(gateway.call(scene.token, "encrypt/app", plaintext=""), 403, "DELEGATION")
    assert plaintext_of(decrypt(scene, ciphertext)) == PLAIN


def test_two_gateways_share_a_key_and_a_kill_loses_no_ciphertext(scene, tmp_path):
    handed_out, stop = {}, threading.Event()
    socket = tmp_path / "transit.sock"

    def write():
        while not stop.wait(0.02):
            plaintext, body = b64(os.urandom(8)), None
            with suppress(OSError, HTTPException), closing(HTTPConnection("gateway")) as connection:
                connection.sock = sockets.socket(sockets.AF_UNIX)
                connection.sock.connect(str(socket))
                request = json.dumps({"plaintext": plaintext})
                connection.request("PUT", "/v1/transit/encrypt/app", request, {"X-Vault-Token": scene.token})
                with connection.getresponse() as answer:
                    body = answer.read()
            if body is not None:
                handed_out[json.loads(body)["data"]["ciphertext"]] = plaintext

    writers = [threading.Thread(target=write) for _ in range(3)]
    with own_gateway(scene, tmp_path, f"--listen=unix:{socket}") as gateway:
        for each in writers:
            each.start()
        try:
            for more in (1, 4, 7):
                enough = len(handed_out) + more
                eventually(lambda enough=enough: len(handed_out) >= enough, "more ciphertexts", 120)
                gateway.process.kill()
                gateway.process.launch()  # this one is killed while it starts
                stop.wait(more / 20)
                gateway.process.kill()
                gateway.start()
        finally:
            stop.set()
            for each in writers:
                each.join()
    batch = [{"ciphertext": each} for each in handed_out]
    opened = scene.gateway.data(scene.token, "decrypt/app", batch_input=batch)["batch_results"]
    assert [each["plaintext"] for each in opened] == list(handed_out.values())


def test_the_kubernetes_plugin_fails_its_status_when_custodians_refuse(scene, tmp_path):
    socket, running = tmp_path / "kms.sock", scene.running
    options = f"--kubernetes-socket={socket}", "--kubernetes-key=app", "--check-every=1s"

    def code(method, request):
        try:
            method(request, timeout=60)
        except grpc.RpcError as error:
            return error.code().name
        return "OK"

    with own_gateway(scene, tmp_path, *options) as gateway, grpc.insecure_channel(f"unix:{socket}") as channel:
        assert socket.stat().st_mode & 0o077 == 0
        plugin = KeyManagementServiceStub(channel)
        stated = plugin.Status(pb.StatusRequest())
        made = plugin.Encrypt(pb.EncryptRequest(plaintext=SECRET))
        scope = made.ciphertext[1:5].hex()
        assert stated == pb.StatusResponse(version="v2", healthz="ok", key_id=f"app:v1:{scope}")
        request = pb.DecryptRequest(ciphertext=made.ciphertext, key_id=made.key_id)
        assert plugin.Decrypt(request).plaintext == SECRET
        wrong = [(made.ciphertext, each) for each in (f"app:v2:{scope}", "app:v1")]
        for ciphertext, key_id in (*wrong, (made.ciphertext[:-1], made.key_id), (b"", "")):
            assert code(plugin.Decrypt, pb.DecryptRequest(ciphertext=ciphertext, key_id=key_id)) == "INVALID_ARGUMENT"
        assert code(plugin.Encrypt, pb.EncryptRequest(plaintext=bytes(1000))) == "INVALID_ARGUMENT"
        with deciding(running, operator_of(running), FORBID, *running.cluster.custodians):
            eventually(lambda: code(plugin.Status, pb.StatusRequest()) == "PERMISSION_DENIED", "a failed check")
            assert code(plugin.Decrypt, request) == "PERMISSION_DENIED"
            assert (gateway.probe("/readyz").text, gateway.probe("/healthz").text) == ("key app: POLICY\n", "ok\n")
        eventually(lambda: code(plugin.Status, pb.StatusRequest()) == "OK", "a good check")
        seen = {(each["operation"], each["status"]) for each in gateway.calls()}
        assert {("kms-encrypt", 200), ("kms-decrypt", 200), ("kms-decrypt", 403), ("kms-status", 403)} <= seen


def test_a_start_that_cannot_work_ends_with_its_reason(scene, tmp_path):
    def start(*options):
        done = command(scene.running, "gateway", "serve", f"--config={scene.config}", *options)
        assert (done.returncode, done.stdout) == (1, "")
        return done.stderr

    (tmp_path / "wrong").write_text("wrong")
    assert "without TLS" in start("--listen=192.0.2.1:8200")
    assert "cannot listen" in start(f"--listen={scene.gateway.url.removeprefix('http://')}")
    assert "PASSPHRASE" in start("--listen=127.0.0.1:0", f"--passphrase-file={tmp_path}/wrong")
    assert "no section [keys.none]" in start(f"--kubernetes-socket={tmp_path}/s", "--kubernetes-key=none")


def test_a_missing_quorum_is_503_and_one_custodian_is_not_missed(scene, tmp_path):
    cluster, ciphertext = scene.running.cluster, encrypt(scene)
    first, *others = list(cluster.custodians.values())[:3]
    first.kill()
    assert plaintext_of(decrypt(scene, encrypt(scene))) == PLAIN
    for each in others:
        each.kill()
    assert decrypt(scene, ciphertext).status_code == 503
    assert scene.gateway.call(scene.token, "encrypt/app", batch_input=[{"plaintext": ""}]).status_code == 503
    with paused(cluster.coordinator), own_gateway(scene, tmp_path, "--timeout=1s") as gateway:
        refused(decrypt(scene, ciphertext, gateway=gateway), 503, "TIMEOUT")
        assert gateway.probe("/readyz").status_code == 503
    cluster.start([first, *others])
    eventually(lambda: decrypt(scene, ciphertext).status_code == 200, "the quorum is back", 120)


def test_allow_prints_no_token_for_a_key_or_classification_that_the_cluster_lacks(scene, tmp_path):
    def allowing(options):
        return command(scene.running, "gateway", "allow", "me", *options.split(), cwd=tmp_path)

    for options, reason in (
        ("--key typo --classification research", "UNKNOWN_KEY"),
        ("--key app --classification typo", "POLICY"),
    ):
        refused = allowing(options)
        assert (refused.returncode, refused.stdout, reason in refused.stderr) == (1, "", True), refused.stderr
        assert not (tmp_path / "gateway.toml").exists()
    (tmp_path / "gateway.toml").write_text('[keys.alias]\nkey = "app"\nclassification = "research"\n')
    allowed = allowing("--key alias")
    assert (allowed.stdout[:4], "not checked" in allowed.stderr) == ("kqg_", False)
    assert allowing("--key later --classification typo --no-check --config other.toml").stdout.startswith("kqg_")
