"""Grants and revocations outlast new custodians and a new rule, also together with a restore or an old disk."""

import shutil
from types import SimpleNamespace

import pytest

from keyquorum_core.changes.owners import ListedService, ServiceValue, Withdrawal
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.errors import Reason
from keyquorum_core.job.service import revocation_id
from tests.support.ceremonies import refused
from tests.support.restores.custodians import ME, reset_disk, restore
from tests.support.rights.owners_changes import scene
from tests.support.scenes.changes import enter, owners_change
from tests.support.scenes.restoring import back_up
from tests.support.scenes.transitions import enter_offers, next_roster, serving, vouch

__all__ = ["scene"]
pytestmark = pytest.mark.slow


def change(scene, value):
    enter(scene.committee, owners_change(scene.committee, scene.hospital.identity, value))


def service(scene, name):
    subject = name.encode().ljust(32)
    entry = ListedService(revocation_id(subject), scene.committee.clock.now + 9999)
    change(scene, ServiceValue(**scene.who, name=name, services=(entry,)))
    about = SimpleNamespace(name=name, listed=True)
    return SimpleNamespace(owner="hospital", owner_identity=scene.who["identity"], service=about), subject


@pytest.mark.sampled(1)
@pytest.mark.parametrize("then", ["nothing", "restore", "old disk"])
def test_every_custodian_judges_alike_after_growth(scene, tmp_path, monkeypatch, then):
    c = scene.committee
    revoked, running, ended = scene.listed(), service(scene, "api"), service(scene, "db")
    backup, disk = back_up(c, ME), scene.snapshot(tmp_path / "disk")
    enter(c, scene.withdrawal(revoked))
    change(scene, Withdrawal(**scene.who, ends=(), service="db"))
    present = scene.listed()
    (missed := tmp_path / "rosters").mkdir()
    for step in ({"add": ("jp-1", "JP"), "rule": {"at_least": 3}}, {"add": ("de-1", "DE")}):
        next_roster(c, **step)
        (missed / f"{c.roster.version}.json").write_bytes(c.roster_envelope)
        vouch(c)
        enter_offers(c, *c.ids)
        vouch(c)
    start = c.open

    def with_missed_rosters(name, **options):  # the admin's step
        shutil.copytree(missed, c.directory(ME) / "rosters", dirs_exist_ok=True)
        return start(name, **options)

    monkeypatch.setattr(c, "open", with_missed_rosters)
    if then == "restore":
        restore(scene, backup)
    if then == "old disk":
        (disk / "roster.json").write_bytes(c.roster_envelope)
        reset_disk(c, disk)
    vouch(c)
    assert serving(c) == set(c.ids)
    for node in c.nodes.values():
        rights = node.gate.checks.rights
        rights.require_grant(scene.header, Grant.peek(present), c.clock.now)
        rights.require_service(*running)
        refused(Reason.REVOKED, rights.require_service, *ended)
        refused(Reason.REVOKED, rights.require_grant, scene.header, Grant.peek(revoked), c.clock.now)
