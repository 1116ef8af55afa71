"""Each kind of file under an epoch survives a rotation and the scheduled erasure, or its command states its expiry."""

import re
from pathlib import Path

import pytest

from keyquorum.cli import run
from keyquorum_local.cluster import Cluster
from tests.support import forked
from tests.support.cluster import Running, eventually, lay_out
from tests.support.json_members import write_job

pytestmark = pytest.mark.slow

PIPELINE = 'name = "book"\n[keys]\nkey = "KEY"\nclassification = "research"\n[columns.client]\ndo = "tokenize"\n'
TABLE = "client\nAda\n"
LABELS = "--key KEY --classification research"
DECRYPT = "data decrypt file OUT"
REWRAP = "data rewrap file"
KINDS = {
    # The commands that write the file, those that move it, and the one that writes its plaintext to OUT.
    "sealed": ([f"data encrypt table.csv file {LABELS}"], [REWRAP], DECRYPT),
    "data-key": ([f"data encrypt table.csv file {LABELS} --data-key"], [REWRAP], DECRYPT),
    "offline": (
        [
            "key export KEY --out key.kqpub",
            "seal table.csv --to key.kqpub --out file --name offline --classification research",
            "data register file",
        ],
        [REWRAP],
        DECRYPT,
    ),
    "mapping": (
        ["prepare run book.toml table.csv tokens.csv --mapping file"],
        [REWRAP, "data deregister --key KEY --epoch 1 --token-key book"],
        "prepare detokenize tokens.csv OUT --mapping file --column client",
    ),
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    layout = lay_out(tmp_path_factory.mktemp("rotation") / "local")
    with Cluster(layout, spawn=forked.Popen) as started:
        yield Running(layout, started)


@pytest.fixture
def keyquorum(cluster, tmp_path, monkeypatch, capfd, caplog, request):
    """Runs a command in a folder with a table and a pipeline, and returns all that it says. KEY is the test's own."""
    key = re.sub(r"[^a-z]+", "-", request.node.name)[-24:].strip("-")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KEYQUORUM_PROFILE", str(cluster.layout.profile))
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", cluster.layout.owner_passphrase.read_text())
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    Path("table.csv").write_text(TABLE)
    Path("book.toml").write_text(PIPELINE.replace("KEY", key))

    def command(line, status=0):
        caplog.clear()
        found = run(line.replace("KEY", key).split())
        printed = capfd.readouterr()
        assert found == status, f"{line}: {printed.out}{printed.err}"
        return printed.out if "--json" in line else printed.out + printed.err + caplog.text

    return command


def is_erased(keyquorum, key):
    return '"destroyed"' in keyquorum(f"key show {key} --json")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", KINDS)
def test_a_file_keeps_its_epoch_until_it_is_moved(keyquorum, kind):
    writing, moving, reading = KINDS[kind]

    def read(out):
        keyquorum(reading.replace("OUT", out))
        return Path(out).read_text().replace('"', "")

    for key in ("KEY", "KEY-unused"):
        keyquorum(f"key create {key} --retain 0s")
    for line in writing:
        keyquorum(line)
    for key in ("KEY", "KEY-unused"):
        keyquorum(f"key rotate {key}")
    eventually(lambda: is_erased(keyquorum, "KEY-unused"), "the scheduled erasure", 120)
    assert read("before.csv") == TABLE
    for line in moving:
        keyquorum(line)
    eventually(lambda: is_erased(keyquorum, "KEY"), "the erasure after the rewrap", 120)
    assert read("after.csv") == TABLE


def test_a_damaged_mapping_is_not_replaced(keyquorum):
    keyquorum("key create KEY")
    keyquorum("prepare run book.toml table.csv tokens.csv --mapping file")
    keyquorum("key rotate KEY")
    whole = Path("file").read_bytes()
    Path("file").write_bytes(whole[:-1] + bytes([whole[-1] ^ 1]))
    damaged = Path("file").read_bytes()
    assert "ARTIFACT" in keyquorum(REWRAP, 1)
    assert Path("file").read_bytes() == damaged


def test_tokens_change_after_a_rotation_only_if_the_pipeline_says_so(keyquorum):
    def prepared(name, setting=""):
        Path("book.toml").write_text(pipeline.replace("[keys]", f"[keys]\n{setting}"))
        said = keyquorum(f"prepare run book.toml table.csv {name}.csv")
        return Path(f"{name}.csv").read_text(), "get other tokens" in said, "is retired" in said

    keyquorum("key create KEY --retain 2d")
    pipeline = Path("book.toml").read_text()
    old, *warnings = prepared("first")
    assert warnings == [False, False]
    keyquorum("key rotate KEY")
    assert "set `epoch = 1` to keep the tokens" in keyquorum("prepare run book.toml table.csv refused.csv", 1)
    assert not Path("refused.csv").exists()
    assert prepared("pinned", "epoch = 1") == (old, False, True)
    new, *warnings = prepared("second", "epoch = 2")
    assert (new != old, warnings) == (True, [False, False])
    assert prepared("third") == (new, False, False)


def test_commands_state_what_expires(keyquorum):
    keyquorum("key create KEY --retain 2d")
    keyquorum("key export KEY --out key.kqpub")
    said = keyquorum("seal table.csv --to key.kqpub --out file --name table --classification research")
    assert re.search(r"can expire from 20\d\d-.*data register", said)
    write_job(Path("job"))
    assert "expires when the key is rotated" in keyquorum("job pack job --to key.kqpub --region eu --out job.kqj")
    assert re.search(r"is erased from 20\d\d-", keyquorum("key rotate KEY"))
