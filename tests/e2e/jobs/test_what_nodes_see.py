"""What the nodes have in their files and logs."""

import base64
import hashlib
import secrets

import pytest

import keyquorum
from keyquorum_local.cluster import Cluster
from tests.support import forked
from tests.support.cluster import Running, files_in, lay_out
from tests.support.custodian import THREE

pytestmark = pytest.mark.slow

MAIN = """import os, pathlib, time
data = next(pathlib.Path("/data/a").iterdir())
for text in os.environ["PIN"], open(os.environ["LICENCE"]).read(), data.name, data.read_text():
    print(text, flush=True)
    for folder in "OUTPUT", "CHECKPOINT":
        pathlib.Path(os.environ["KEYQUORUM_" + folder], text).write_text(text)
    os.symlink("/" + text, os.environ["KEYQUORUM_OUTPUT"] + "/link-" + text)
time.sleep(2)
raise ValueError(text)
"""
SETTINGS = """entrypoint = "python main.py"
classification = "research"
regions = ["{region}"]
env.OPEN = "{variable}"
secrets.PIN.env = "PIN"
secrets.LICENCE.file = "licence"
data.set = "/data/a"
"""


@pytest.fixture
def running(tmp_path):
    layout = lay_out(tmp_path / "local", custodians=THREE, quorum={"at_least": 2})
    with Cluster(layout, spawn=forked.Popen) as cluster:
        yield Running(layout, cluster)


def forms(text):
    """The text and its digest: raw, in hex, and in base64 at each alignment."""
    digest = hashlib.sha256(text.encode()).digest()
    plain = [text.encode(), text.encode().hex().encode(), digest, digest.hex().encode()]
    return plain + [base64.b64encode(each[skip:])[:-4] for each in plain for skip in range(3)]


def test_no_node_stores_or_logs_a_private_value_or_its_digest(running, tmp_path, monkeypatch):
    kinds = "purpose", "variable", "secret", "licence", "data", "data's file", "job's name", "small"
    marks = {kind: secrets.token_hex(12) for kind in kinds}
    job, data = tmp_path / "job", tmp_path / "data"
    job.mkdir()
    data.mkdir()
    (data / marks["data's file"]).write_text(marks["data"])
    (job / "main.py").write_text(MAIN)
    (job / "licence").write_text(marks["licence"])
    (job / "job.toml").write_text(SETTINGS.format(region=running.region, variable=marks["variable"]))
    monkeypatch.setenv("PIN", marks["secret"])
    with running.connect() as client:
        client.key_create(running.key)
        client.encrypt(running.key, data, tmp_path / "set.kqs", classification="research", name="set")
        client.data_push(tmp_path / "set.kqs")
        client.encrypt(running.key, marks["small"].encode(), classification="research")
        submitted = client.submit(job, key=running.key, name=marks["job's name"], purposes=marks["purpose"])
        with pytest.raises(keyquorum.JobFailedError) as caught:
            client.result(submitted.id, timeout=120)
        with caught.value.result as result:
            assert f"ValueError: {marks['data']}".encode() in result.log
    running.cluster.stop()
    stored = b"".join(data for _, data in files_in(running.layout.root))
    assert [kind for kind, mark in marks.items() if any(each in stored for each in forms(mark))] == ["purpose"]
