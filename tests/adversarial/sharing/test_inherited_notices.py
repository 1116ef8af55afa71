"""What an owner has registered passes to its heir: it counts once, and the heir can end it."""

from dataclasses import replace

import pytest

from keyquorum.secrets.age.recipient import FILE_TYPE, RecipientFile
from keyquorum.secrets.age.stanza import Stanza
from keyquorum_core.changes.owners import Notice
from keyquorum_core.changes.transfers import retired
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.header import sign_header
from keyquorum_core.errors import Reason
from keyquorum_core.job.data_notice import DEREGISTER, REGISTER, DataNotice, slots_file
from tests.support.data_sets import sealing_key_of
from tests.support.keys.notices import counted
from tests.support.scenes.changes import enter
from tests.support.scenes.transfers import PERIOD, Scene

pytestmark = pytest.mark.slow


@pytest.fixture
def scene(tmp_path):
    made = Scene(tmp_path)
    yield made
    made.committee.close()


def tell(scene, keys, change, retired=None, file="ab" * 32):
    """With ``retired``, ``keys`` sign as the heir of that owner."""
    scene.passes(1)
    committee, now = scene.committee, int(scene.committee.clock())
    said = DataNotice("demo", "key-1", 1, "hospital", now * 1000, change, (file,))
    value = Notice(owner="hospital", identity=(retired or keys).identity.public, notice=said)
    enter(committee, content := value.signed(keys.identity, committee.roster, now))
    return content


def registers_while_unknown(scene):
    """As at a new custodian, which reads the ledger before it has the owners' files."""
    scene.remove("hospital")
    tell(scene, scene.hospital, REGISTER)
    assert [owner for owner, _ in counted(scene)] == [f"hospital ({scene.hospital.identity.public.fingerprint})"]
    scene.admit("hospital", identity=scene.hospital.identity)


def test_a_file_counts_once_when_its_owner_becomes_known(scene):
    registers_while_unknown(scene)
    tell(scene, scene.hospital, REGISTER)
    assert counted(scene) == [("hospital", 1)]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("by_operators", [False, True])
def test_an_heir_ends_what_was_registered_while_the_owner_was_unknown(scene, by_operators):
    registers_while_unknown(scene)
    scene.transfer(by_operators=by_operators)
    tell(scene, scene.bob, REGISTER)
    assert counted(scene) == [("hospital", 1)]
    tell(scene, scene.bob, DEREGISTER)
    assert counted(scene) == []


def test_an_heir_with_the_same_name_counts_before_the_admin_has_replaced_the_file(scene):
    tell(scene, scene.hospital, REGISTER)
    heir = replace(scene.hospital, identity=Identity.generate())
    scene.transfer(heir=heir)
    tell(scene, heir, REGISTER)
    assert counted(scene) == [("hospital", 1)]
    tell(scene, heir, DEREGISTER)
    assert counted(scene) == []


def test_a_stranger_or_a_removed_heir_releases_nothing_that_was_inherited(scene):
    tell(scene, scene.hospital, REGISTER)
    scene.transfer()
    tell(scene, replace(scene.bob, identity=Identity.generate()), DEREGISTER)
    scene.remove("bob")
    tell(scene, scene.bob, DEREGISTER)
    tell(scene, scene.bob, DEREGISTER, scene.hospital)
    assert counted(scene) == [("hospital", 1)]


def test_an_heir_can_release_under_the_retired_identity(scene):
    tell(scene, scene.hospital, REGISTER)
    scene.transfer()
    tell(scene, scene.bob, DEREGISTER, scene.hospital)
    assert counted(scene) == []


def test_an_heir_releases_nothing_after_the_admin_has_given_the_name_to_a_third(scene):
    heir = replace(scene.hospital, identity=Identity.generate())
    scene.transfer(heir=heir)
    tell(scene, scene.admit("hospital"), REGISTER)
    tell(scene, heir, DEREGISTER)
    tell(scene, heir, DEREGISTER, scene.hospital)
    assert counted(scene) == [("hospital", 1)]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("by_operators", [False, True])
def test_an_heir_opens_age_files_of_the_retired_identitys_recipients(scene, by_operators):
    def opens(keys, to):
        file = RecipientFile(FILE_TYPE, "hospital", scene.hospital.identity.public, "personal", "", 2**33, to.encoded)
        stanza = Stanza.of(bytes(16), file, to)
        return scene.asks(keys, sign_header(stanza.description, stanza.sealed, keys.identity))

    recoverable = sealing_key_of(scene.committee, "key-2")
    assert opens(scene.heir, scene.to) is Reason.SIGNATURE
    scene.transfer(by_operators=by_operators)
    assert opens(scene.heir, recoverable) == "ok"
    assert opens(scene.heir, scene.to) == (Reason.POLICY if by_operators else "ok")
    assert opens(scene.hospital, recoverable) is Reason.SIGNATURE


@pytest.mark.parametrize("retired", [False, True])
def test_a_waiting_release_ends_with_its_signers_retirement(scene, retired):
    """A thief of the old key could give up the small secrets just before their owner has moved to a new one."""
    file = slots_file("hospital", "secrets")
    tell(scene, scene.hospital, REGISTER, file=file)
    release = tell(scene, scene.hospital, DEREGISTER, file=file)
    if retired:
        enter(scene.committee, *scene.words_for(scene.announce()))
    enter(scene.committee, *scene.words_for(release))
    assert counted(scene) == ([("hospital", 1)] if retired else [])


@pytest.mark.quick
def test_no_period_ends_under_a_revoked_roster(scene):
    scene.announce(by_operators=True)
    scene.passes(PERIOD)
    assert scene.offers()
    entry = {"target": "roster", "subject": scene.committee.roster.digest, "reason": "stolen", "at": 1}
    enter(scene.committee, scene.order("revocations", {"revoked": [entry], "lifted": []}))
    assert scene.offers() == []


@pytest.mark.parametrize("is_newest", [True, False])
def test_kept_words_end_no_transfer_of_a_revoked_rosters_operators(scene, is_newest):
    scene.announce(by_operators=True)
    scene.passes(PERIOD)
    words, subject = scene.offers(), scene.committee.roster.digest if is_newest else "a" * 64
    entry = {"target": "roster", "subject": subject, "reason": "stolen", "at": 1}
    enter(scene.committee, scene.order("revocations", {"revoked": [entry], "lifted": []}), *words)
    assert (scene.node.changes.newest(retired(scene.hospital.identity.public.fingerprint)) is None) == is_newest
