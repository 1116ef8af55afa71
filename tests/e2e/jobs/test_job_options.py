"""A job's options and notes across a whole cluster: client, coordinator, custodians, ledger and worker."""

import socket

import pytest

import keyquorum
from keyquorum_core.errors import KeyquorumError
from keyquorum_gpu_worker.sandbox import namespaces
from tests.support.cluster import deciding, operator_of
from tests.support.software import docker_archive, shell_layer, write

pytestmark = pytest.mark.slow

with_namespaces = pytest.mark.skipif(not namespaces.allowed(), reason="this machine allows no namespaces")
CUSTODIANS = ("ch-1", "ch-2", "de-1", "is-1", "jp-1")


def submit(client, running, folder, **options):
    return client.submit(folder, key=running.key, classification="research", regions=[running.region], **options)


@with_namespaces
@pytest.mark.parametrize("is_argument", [False, True])
def test_an_image_with_a_secret_returns_its_working_directory(running, tmp_path, is_argument):
    options = {"image": tmp_path / "image.tar", "secrets": {"PIN": {"file": tmp_path / "pin"}}} if is_argument else {}
    settings = "" if is_argument else 'image = "image.tar"\nsecrets.PIN.file = "pin"\n'
    files = {
        "job.toml": settings + 'entrypoint = "sh run.sh"',
        "image.tar": docker_archive([shell_layer()]),
        "pin": "1234",
        "run.sh": "cat $PIN > copy; echo > COPY2; echo > copy2",
    }
    with running.connect() as client:
        job = submit(client, running, write(tmp_path, files), **options)
        with client.result(job.id) as result:
            assert result.files["workdir/copy"] == b"1234"
            assert b"'workdir/copy2' is 'workdir/copy2~" in result.files["keyquorum-notes.txt"]
            assert "1 renamed" in result.statement.reason
        assert "1 renamed" in list(client.watch(job.id))[-1].detail


def test_egress_needs_a_policy_and_is_reported(running, tmp_path):
    """The destination is private, and this cluster's workers have no ``egress_networks``."""
    with socket.create_server(("127.0.0.1", 0)) as server, running.connect() as client:
        port = server.getsockname()[1]
        destination = f"qpu.localhost:{port}"
        code = f"import socket; print(socket.create_connection(('qpu.localhost', {port})).recv(1))"
        write(tmp_path, {"main.py": code, "job.toml": f'entrypoint = "python main.py"\negress.allow = "{destination}"'})
        with pytest.raises(KeyquorumError) as caught:
            submit(client, running, tmp_path)
        assert caught.value.reason == "POLICY"
        assert f"got context.destination = {destination}" in caught.value.details["ch-1"]
        permit = '@id("qpu") permit (principal, action == Action::"egress", resource)'
        with deciding(
            running, operator_of(running), f'{permit} when {{ context.destination == "{destination}" }};', *CUSTODIANS
        ):
            job = submit(client, running, tmp_path)
            with client.result(job.id) as result:
                assert result.log == b"b''\n"
        reported = [record.values for record in client.telemetry(job.id).records if record.event == "egress"]
    assert (reported[-1]["destination"], reported[-1]["failed"]) == (destination, 1)


@with_namespaces
def test_a_function_takes_data_sets_and_egress_as_arguments(running, tmp_path):
    def angle():
        with open("/data/angle") as file:
            return file.read()

    plain = write(tmp_path, {"plain": "0.25"}) / "plain"
    with running.connect() as client:
        client.encrypt(running.key, plain, tmp_path / "sealed", classification="research", name="angle")
        client.data_push(tmp_path / "sealed")
        options = {"client": client, "key": running.key, "regions": running.region, "classification": "research"}
        assert keyquorum.job(data={"angle": "/data/angle"}, **options)(angle)() == "0.25"
        with pytest.raises(KeyquorumError) as caught:
            keyquorum.job(egress="qpu.localhost:443", **options)(angle)()
        assert "got context.destination = qpu.localhost:443" in caught.value.details["ch-1"]
        client.data_remove("angle")
