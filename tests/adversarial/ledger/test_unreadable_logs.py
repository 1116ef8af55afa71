"""Promise: a hostile coordinator cannot leave a log that an honest one can neither serve nor continue."""

from contextlib import closing, suppress
from dataclasses import replace

import pytest

from keyquorum_coordinator.ledger.restoring.newest_file import keep_newest
from keyquorum_coordinator.ledger.restoring.successor_ledger import continue_log
from keyquorum_coordinator.ledger.setup import open_log
from keyquorum_coordinator.ledger.signing_key import load_log_key
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.engine import make_engine
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.errors import MalformedError, UnavailableError
from keyquorum_core.ledger.merkle import MAX_SIZE, node_hash
from keyquorum_core.ledger.proofs import consistency_proof, tree_root
from keyquorum_core.ledger.tiles import MAX_ENTRY, TILE_WIDTH, EntryBundle
from keyquorum_custodian.ledger.witness import CheckpointUpdate
from tests.support.bed.cluster import running_cluster, scene
from tests.support.keys.erasures import settled
from tests.support.logs.continuations import GRANT, committee, withdrawal
from tests.support.logs.live_continuations import admins_approve_everything, continue_honestly, go_on
from tests.support.scenes.restoring import back_up
from tests.support.scenes.transitions import knowing_decided, serving, vouch

__all__ = ["admins_approve_everything", "committee", "running_cluster", "scene"]
pytestmark = pytest.mark.slow


def test_no_leaf_is_decided_that_auditors_cannot_get(committee):
    """No entry bundle can hold it, so the releases beside it could never be shown."""
    log = committee.ledger
    log.append(bytes(MAX_ENTRY))
    assert not vouch(committee)
    log.append(bytes(MAX_ENTRY + 1))
    vouch(committee)
    assert {node.changes.committed_size for node in committee.nodes.values()} == {log.size - 1}
    assert not serving(committee)
    continue_honestly(committee)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("fault", ["an oversized leaf", "a missing bundle", "a malformed bundle"])
async def test_a_log_with_an_unreadable_bundle_can_be_continued(scene, fault):
    config, change = scene.running.config, withdrawal(scene.committee, ends=(GRANT,))
    assert await settled(scene, change)

    def damage():
        log = open_log(config)
        if fault == "an oversized leaf":
            log.add([(b"large", bytes(MAX_ENTRY + 1))])
        else:
            log.add([(b"filler %d" % number, b"?") for number in range(TILE_WIDTH)])
            log.seal()
            bundle = config.path(config.ledger_tiles) / EntryBundle(0).path
            bundle.unlink()
            if fault == "a malformed bundle":
                bundle.write_bytes(b"?")
        log.close()

        with closing(Database(make_engine(config.database_url))) as jobs, pytest.raises(UnavailableError) as caught:
            continue_log(config, jobs, now=int(scene.committee.clock()), anyway=True)
        assert "--from-custodians" in caught.value.next_step

    await go_on(scene, before=damage, from_custodians=True)
    assert await settled(scene, withdrawal(scene.committee, service="other"))
    assert knowing_decided(scene.committee, change)


async def test_a_store_that_is_away_does_not_count_as_lost(scene, tmp_path):
    """The new log would lack the submissions of all waiting jobs."""
    config, now = scene.running.config, int(scene.committee.clock())
    away = replace(config, ledger_database=f"postgresql+psycopg://keyquorum@/ledger?host={tmp_path}")

    def attempt():
        with closing(open_log(config)) as log:
            given = {"checkpoint": log.latest.encode(), "database": "other.db", "origin": "demo/ledger-9"}
        with closing(Database(make_engine(config.database_url))) as jobs, pytest.raises(UnavailableError) as caught:
            continue_log(away, jobs, now=now, **given)
        assert "--from-custodians" in caught.value.next_step

    await go_on(scene, before=attempt)


async def test_a_checkpoint_of_the_highest_size_does_not_prevent_a_continuation(scene):
    """A custodian shows it to each later coordinator, which keeps it as the newest one."""
    config = scene.running.config
    signed = load_log_key(config.path(config.log_key)).sign(MAX_SIZE, bytes(32), int(scene.committee.clock()))
    await go_on(scene, before=lambda: keep_newest(config.directory, signed))
    assert await settled(scene, withdrawal(scene.committee, ends=(GRANT,)))


def inflated(log, size):
    """A consistent checkpoint of any size. The subtrees after the real leaves are invented."""

    def subtree(level, index):
        if index << level >= log.size:
            return bytes(32)
        known = log._nodes.get((level, index))
        return known or node_hash(subtree(level - 1, 2 * index), subtree(level - 1, 2 * index + 1))

    signed = log.signer.sign(size, tree_root(size, subtree), int(log.clock()))
    return CheckpointUpdate(log.size, consistency_proof(log.size, size, subtree), signed.encode())


@pytest.mark.quick
@pytest.mark.sampled(1)
@pytest.mark.parametrize("size", [MAX_INTEGER, MAX_INTEGER + 1, MAX_SIZE])
def test_a_huge_checkpoint_prevents_no_later_backup(committee, size):
    """Each backup has the last checkpoints of all earlier logs."""
    assert not vouch(committee)
    for node in committee.nodes.values():
        with suppress(MalformedError):
            node.witness.update(inflated(committee.ledger, size))
    accepted = {node.witness.size == size for node in committee.nodes.values()}
    continue_honestly(committee)
    assert not vouch(committee)
    assert serving(committee) == set(committee.ids)
    assert back_up(committee, "ch-1")
    assert accepted == {size == MAX_INTEGER}
