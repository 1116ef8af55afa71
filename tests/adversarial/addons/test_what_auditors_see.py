"""All readers judge a change alike, and an audit report leaves nothing out."""

import io
from contextlib import closing
from unittest.mock import AsyncMock, Mock

import pytest
from rich.console import Console

from keyquorum.addons.audit.facts import AuditFacts
from keyquorum.addons.console import reports
from keyquorum.cli.commands.status.view import view
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.changes import owners
from keyquorum_core.changes.rules import ledger_entry_of
from keyquorum_core.encoding.names import is_printable
from keyquorum_core.operators.roster import sign_roster
from scripts.vectors.cluster.make_change_vectors import ALICE, DATA, FIRST, change, owned
from scripts.vectors.vector_files import NOW, identity
from tests.support.bed.cluster import connect, next_roster, running_cluster, scene
from tests.support.bed.lies import rewrite_status_statements
from tests.support.keys.earlier_quorums import caller, grown, invent
from tests.support.logs.vectors import Ledger

__all__ = ["grown", "running_cluster", "scene"]
pytestmark = pytest.mark.slow

ROSTER = sign_roster(FIRST, [identity("ann")])
OF_ALICE = {"owner": "alice", "identity": ALICE}
NAMED = owned(owners.DataSetValue(**OF_ALICE, name="cohort", digest=DATA))


@pytest.mark.quick
def test_a_revocation_counts_with_every_version_of_unicode():
    entry = {"target": "owner", "subject": ALICE.fingerprint, "reason": "stolen \U0001fae8 \u0378", "at": NOW}
    ledger, contents = Ledger(), (ROSTER, change("revocations", {"revoked": [entry], "lifted": []}, "ann"), NAMED)
    assert [ledger.enter(ledger_entry_of(each, NOW), each)[0] for each in contents] == ["ok", "ok", "REVOKED"]


def test_every_text_that_an_earlier_release_has_accepted_stays_printable():
    assert is_printable("".join(filter(str.isprintable, map(chr, range(0x110000)))))
    assert not any(map(is_printable, "\0\n\x1b\x9b\xa0\xad\u200b\u2028\u202e\u2066\ud800\ufeff\U000e0041"))


async def canaries_of_the_audit(scene, monkeypatch, tmp_path):
    monkeypatch.setattr(reports, "open_source", Mock(return_value=AsyncMock()))  # no leaf is read
    async with connect(scene) as client:
        user, read = caller(client), AsyncMock()
        await reports.Reports(user, tmp_path, None, None)._on_ledger(read, Mock())
    return list(read.call_args.kwargs["canaries"])


async def test_the_audit_counts_no_real_key_as_a_drill(grown, monkeypatch, tmp_path):
    digest, envelope = invent(grown, 2, canary=True)

    def name_invention(status):
        next(row for row in status.epochs if row.epoch == 2).certificate_digest = digest

    rewrite_status_statements(grown, lambda answer: answer.statements.clear())
    grown.wire.rewrite("Cluster/Status", name_invention)
    for rpc in ("Keys/List", "Keys/ListEpochs"):
        grown.wire.rewrite(rpc, lambda answer: answer.keys.add(key_id="key-1", epoch=2, certificate=envelope))
    assert await canaries_of_the_audit(grown, monkeypatch, tmp_path) == []


async def test_the_audit_knows_a_true_canary(scene, monkeypatch, tmp_path):
    await scene.running.server.changes.take_offers(decide=True)
    await scene.generate("drill", policy=KeyPolicy(canary=True))
    assert await canaries_of_the_audit(scene, monkeypatch, tmp_path) == ["drill"]


def test_a_change_with_a_false_time_stays_in_the_report_of_its_period(tmp_path):
    with closing(AuditFacts(tmp_path, NOW - 60, NOW + 60)) as facts:
        facts.add(0, tuple(ledger_entry_of(NAMED, at).to_bytes() for at in (NOW - 99, NOW, 1, 2 * NOW, NOW, NOW + 99)))
        facts.separate(FIRST.quorum_of(), ())
        assert [each.index for each in facts.leaves(["change"])] == [1, 2, 3, 4]
        assert {each.time for each in facts.rows("change", 9)} == {NOW}
        assert (facts.before, facts.after) == (1, 1)


async def test_an_epoch_keeps_its_rule_when_the_roster_has_a_weaker_one(grown):
    await next_roster(grown, rule={"at_least": 2})
    async with connect(grown) as client:
        (key,) = (each for each in (await client.status()).keys if each.active)
    assert key.survival.losses == 2


async def test_the_coordinator_draws_nothing_in_the_status(scene):
    def spoil(message):
        for field in message.DESCRIPTOR.fields:
            value = getattr(message, field.name)
            if isinstance(value, str) and field.name not in ("custodian", "key_id"):
                setattr(message, field.name, "\x1b[2J\u202e\r\nFORGED [/x]")
            elif field.message_type:
                for each in [value] if hasattr(value, "DESCRIPTOR") else value:
                    if hasattr(each, "DESCRIPTOR"):
                        spoil(each)

    await scene.running.server.changes.take_offers(decide=True)
    scene.wire.rewrite("Cluster/Status", spoil)
    async with connect(scene) as client:
        Console(file=(out := io.StringIO()), width=80).print(view(await client.status(), everything=True))
    assert "FORGED" in out.getvalue()
    assert all(row.isprintable() and not row.startswith("FORGED") for row in out.getvalue().split("\n"))
