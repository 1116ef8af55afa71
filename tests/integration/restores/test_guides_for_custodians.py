"""Follows the guides for custodians' backups and losses, on a cluster that was set up with a link."""

import json
import shutil
import time
from collections import Counter

import pytest

from tests.support.boards.guides import Guide
from tests.support.boards.linked import COORDINATOR, CUSTODIANS, LABELS, LINK, PASSPHRASE, WORDS, linked

__all__ = ["linked"]
pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def address(linked, name):
    return f"{linked.host}:{7450 + CUSTODIANS.index(name)}"


def guide_for(linked, page, name):
    values = {"ch-1": name, "CH": name[:2].upper(), "192.0.2.22:7443": address(linked, name)}
    return Guide(page, **values)


def back_up(linked, name):
    guide = guide_for(linked, "custodian/backup.md", name)
    linked.environment["KEYQUORUM_RECIPIENT_PASSPHRASE"] = PASSPHRASE
    shutil.copy(linked.folder("olga") / "operators.json", linked.home(name))
    for part in ("keygen vault-a", "keygen vault-b", "--out"):
        linked.run(name, guide(part))
    assert "None of the backups" in linked.run(name, guide("backup find").replace("/mnt/vault", "."))
    (linked.home(name) / f"{name}.backup").unlink()
    assert "record: 1" in linked.run(name, guide("backup deleted", NUMBER=1))
    linked.run(name, guide("--out"))
    assert "every seed" in linked.run(name, guide("verify"))
    linked.until("olga", guide("keyquorum status"), rf"backups:.*{name} \d")
    assert not guide.unused()


def lose(linked, name):
    linked.stop(name)
    shutil.rmtree(linked.folder(name))


def admit(linked, guide, words):
    """Everyone does what they are asked. Returns how often each one had to act."""
    declared = json.loads((linked.home("olga") / "cluster.yaml").read_text())
    linked.declare(custodians=declared["custodians"] | words)
    applying = linked.start("olga", guide("keyquorum cluster apply --wait") + " --yes --wait-for-keys 9m")
    applying.hear("Waiting: the other operators")
    assert "BREAKS" not in applying.output
    asked = Counter()
    while applying.process.poll() is None:
        asked["per"] += bool(linked.sign_all("per"))
        for name in CUSTODIANS:
            asked[name] += linked.approve_all(name)
        time.sleep(2)
    assert "Every key is ready" in applying.finish()
    return asked


def join(linked, name):
    guide = guide_for(linked, "custodian/restore.md", name)
    link = linked.start(COORDINATOR, guide("coordinator link")).hear(LINK)
    words = linked.start("olga", guide("keyquorum sign")).hear(WORDS)
    linked.servers[name] = linked.start(name, guide("custodian join", LINK=link, WORDS=words))
    return linked.servers[name].hear(WORDS)


def encrypt(linked, name):
    (linked.home("alice") / "plain").write_text(f"the content of {name}")
    linked.run("alice", f"keyquorum secret encrypt plain {name} {LABELS}")


def require_whole(linked, *secrets):
    for name in secrets:
        assert f"the content of {name}" in linked.run("alice", f"keyquorum secret decrypt {name} {LABELS}")
    status = linked.json("olga", "keyquorum status", None)
    assert all(each["serving"] and not each["unheard"] for each in status["custodians"])
    assert not any(key["lacking"] for key in status["keys"])
    return status


def test_two_custodians_are_restored_from_backups_of_different_ages(linked):
    encrypt(linked, "first")
    back_up(linked, "ch-1")
    for _ in range(2):
        linked.run("olga", "keyquorum key rotate demo")
    encrypt(linked, "second")
    back_up(linked, "de-1")
    backups = linked.json("olga", "keyquorum status", None)["backups"]
    assert [each["epoch"] for each in backups["uncovered"]] == [2, 3]
    words = {}
    for name in ("ch-1", "de-1"):
        lose(linked, name)
        guide = guide_for(linked, "custodian/restore.md", name)
        linked.run(name, guide("custodian restore"))
        words[name] = join(linked, name)
    assert admit(linked, guide, words) == dict.fromkeys(("per", *CUSTODIANS), 1)
    keys = require_whole(linked, "first", "second")["keys"]
    assert [key["replaced"] for key in keys] == [[], *[["ch-1", "de-1"]] * 3]
    shown = " ".join(linked.run("olga", "keyquorum status", None).split())
    assert "2 of 3: ch-1, de-1" in shown
    assert "demo epoch 1, 2, 3: old copies of ch-1, de-1 could decrypt it" in shown
    assert "epoch 4: active" in linked.run("de-1", guide("custodian status"))


@pytest.mark.release_check
def test_a_custodian_without_a_backup_is_replaced(linked):
    guide = Guide("incidents/custodian-loss.md")
    encrypt(linked, "first")
    for line in ("rotate demo", "create other", "rotate other"):
        linked.run("olga", f"keyquorum key {line}")
    lose(linked, "is-1")
    assert admit(linked, guide, {"is-1": join(linked, "is-1")}) == dict.fromkeys(("per", *CUSTODIANS), 1)
    revoking = linked.start("olga", guide("revoke roster"))
    revoking.finish(None)
    linked.sign_all("per")
    linked.until("olga", "keyquorum revoke list", "a custodian was lost")
    linked.until("olga", guide("key show", KEY="demo"), r"(?s)\A(?!.*- +is-1)")  # the last column has stale ones
    linked.run("olga", guide("key ceremonies"))
    require_whole(linked, "first")
