"""A custodian vouches for nothing while it has proof of a fork, unread leaves, or a damaged record of the log."""

from unittest.mock import Mock

import pytest

from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.ledger.log_keys import origin_digest
from keyquorum_core.ledger.merkle import MAX_PROOF, leaf_hash
from keyquorum_core.operators.roster import Roster
from keyquorum_custodian.decide.release.request import NOWHERE, Inclusion
from keyquorum_custodian.ledger.reader import EntryReader, open_changes
from keyquorum_custodian.ledger.store import LedgerStore, ScratchLedgerStore
from keyquorum_custodian.ledger.vouchers import Vouchers
from keyquorum_custodian.ledger.witness import CheckpointUpdate, Tail
from keyquorum_custodian.transitions.commits import LedgerCommits
from tests.support.scenes.witness_scene import AGE, COSIGNERS, LOG, ME, OTHERS, START, TRUST, make_scene

ORIGIN = origin_digest(LOG.origin)
UNREAD = Reason.LEDGER_UNWITNESSED, "has not read the whole ledger yet"
FORKED = Reason.LEDGER_FORK, "has proof of a fork"


@pytest.fixture
def scene(tmp_path):
    made = make_scene(tmp_path)
    yield made
    made.keystore.close()


@pytest.fixture
def reader(scene):
    roster = Mock(spec=Roster, log_key=LOG.keys, cluster_id="ab" * 32, version=1, digest="ab" * 32, previous="")
    changes = open_changes(scene.keystore, roster, START)
    commits = Mock(spec=LedgerCommits, count_committed=lambda read, accepted: 0)
    return scene.restart(
        open_follower=lambda witness: EntryReader(scene.keystore, witness, changes, commits, scene.clock)
    ).follower


@pytest.fixture
def inclusion(scene, reader):
    """The place of the only leaf. The custodian has read it, and the others have cosigned it."""
    place = scene.show(b"leaf")
    reader.follow(Tail(0, (b"leaf",)), 1, scene.log.root())
    return place


def refused(reason, words, call, *arguments):
    with pytest.raises(KeyquorumError, match=words) as caught:
        call(*arguments)
    assert caught.value.reason is reason


def withhold_a_leaf(scene):
    scene.show(b"unread")


def show_a_fork(scene):
    refused(Reason.LEDGER_FORK, "the log forked", scene.witness.update, scene.log.fork(0).update(0))


each_obstacle = pytest.mark.parametrize(
    ("obstruct", "refusal"), [(withhold_a_leaf, UNREAD), (show_a_fork, FORKED)], ids=["an unread leaf", "a fork"]
)


@each_obstacle
def test_an_obstacle_stops_the_published_checkpoint(scene, inclusion, obstruct, refusal):
    assert scene.witness.published(ORIGIN)
    obstruct(scene)
    refused(*refusal, scene.witness.published, ORIGIN)


@each_obstacle
def test_an_obstacle_stops_the_release_of_a_leaf_that_was_read(scene, inclusion, obstruct, refusal):
    scene.witness.require_shown(leaf_hash(b"leaf"), inclusion)
    obstruct(scene)
    refused(*refusal, scene.witness.require_shown, leaf_hash(b"leaf"), inclusion)


@each_obstacle
def test_a_view_with_an_obstacle_is_not_current(scene, reader, inclusion, obstruct, refusal):
    reader.require_current(START)
    obstruct(scene)
    refused(*refusal, reader.require_current, START)


@pytest.mark.parametrize("obstruct", [withhold_a_leaf, show_a_fork], ids=["an unread leaf", "a fork"])
def test_after_an_obstacle_the_newest_checkpoint_has_no_cosignature(scene, inclusion, obstruct):
    def cosignatures():
        signed = TRUST.open(scene.witness.newest(scene.witness.log))
        assert signed.checkpoint.size == scene.log.size
        return sum(signed.note.signature_of(key) is not None for key in COSIGNERS[ME].keys)

    assert cosignatures() == 2
    obstruct(scene)
    assert cosignatures() == 0


def test_nothing_is_published_before_the_first_checkpoint(scene):
    refused(Reason.NOT_FOUND, "has not cosigned a checkpoint", scene.witness.published, ORIGIN)


def test_a_stored_root_that_the_log_has_not_signed_stops_the_start(scene):
    scene.show()
    with scene.keystore.transaction():
        scene.keystore.change("UPDATE ledgers SET root = ?", scene.log.fork(0).root())
    refused(Reason.STORAGE, "is not from the log that the roster names", scene.restart)


@pytest.mark.parametrize(
    "place", [NOWHERE, Inclusion(0, 1, (bytes(32),) * (MAX_PROOF + 1))], ids=["an empty tree", "too many hashes"]
)
def test_an_impossible_inclusion_proof_is_refused_before_it_is_verified(scene, place):
    scene.show(b"leaf")
    words = "does not prove that the ledger contains its entry"
    refused(Reason.LEDGER_PROOF, words, scene.witness.require_included, leaf_hash(b"leaf"), place)


def test_leaves_are_not_read_if_they_have_the_signed_root_but_not_the_signed_size(scene, reader):
    scene.log.append(b"leaf")
    too_large = LOG.sign(2, scene.log.root(), START).encode()
    update = CheckpointUpdate(0, (), too_large, tail=Tail(0, (b"leaf",)))
    refused(Reason.LEDGER_PROOF, "the tree of 2 entries does not end with these entries", scene.witness.update, update)
    assert reader.read == 0


def test_recent_vouchers_without_a_decision_point_to_the_roster(scene):
    vouchers = Vouchers(TRUST, LedgerStore(scene.keystore), "log", ME, max_age=AGE, now=START)
    refused(Reason.LEDGER_UNWITNESSED, "too few others cosigned", vouchers.require, START)
    vouchers.take(dict.fromkeys(OTHERS, START), 1, 1, START)
    refused(Reason.LEDGER_UNWITNESSED, "the ledger has a roster that is not committed", vouchers.require, START)
    vouchers.advance(START)
    vouchers.require(START)


def test_an_unknown_change_has_no_content(reader):
    refused(Reason.NOT_FOUND, "this custodian has no such change", reader.changes.content, "cd" * 32)


def test_nobody_can_clear_the_alarm_of_a_drill():
    store = ScratchLedgerStore()
    store.raise_alarm("fork", b"evidence", b"known", b"shown", START)
    refused(Reason.STATE, "a drill's alarm ends with its fault", store.clear_alarm, 1, "looked at", START)
    assert [each.cleared_at for each in store.alarms()] == [None]
