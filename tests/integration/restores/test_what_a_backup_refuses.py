"""A backup answers a request for recovery only with what it knows as the asker's, or does not know at all."""

from dataclasses import replace

import pytest

from keyquorum.addons.recovery.locked_items import Locked, vouched_for
from keyquorum_core.changes.delegations import Delegation, Delegations
from keyquorum_core.changes.epochs import erasure_of
from keyquorum_core.changes.owners import CipherValue
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.job.manifest import payload
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_core.recovery.items import JobKey, NamedKey, SealedKey, SlotItem
from keyquorum_core.recovery.request import RecoveryRequest, write_request
from keyquorum_custodian.backup.create import write_backup
from keyquorum_custodian.operator.backup_answers import draft_answer
from tests.support.bed.clock import START
from tests.support.ceremonies import Destroy
from tests.support.rights.transfers import scene, template
from tests.support.scenes.changes import enter, owners_change

__all__ = ["scene", "template"]
pytestmark = pytest.mark.slow

VAULT = RecipientKey.generate()
FILES = NamedKey("key-1", 1, "data", "files")
RECOVERABLE_FILES = NamedKey("key-2", 1, "data", "files")
SECRET = SlotItem("key-1", 1, "secrets", "personal", "", bytes(24))


def draft(scene, keys, *items, vault=VAULT):
    """From a new backup of ch-1."""
    backup = scene.committee.directory("ch-1") / "backup"
    with backup.open("wb") as file:
        write_backup(file, scene.node.keystore, scene.node.config, [vault.public], int(scene.committee.clock()))
    return draft_answer(
        backup, vault, RecoveryRequest.open(write_request(keys.name, keys.identity, VAULT.public, items)[1])
    )


def verdicts(scene, keys, *items):
    """One for each item, or the reason for which the request is refused."""
    try:
        shares = draft(scene, keys, *items).shares
    except KeyquorumError as error:
        return error.reason
    return [share.partition(":")[0] if isinstance(share, str) else "ok" for share in shares]


def job_of(scene, **changes):
    return JobKey.parse(payload(scene.committee.manifest(**changes)))


def test_an_owner_gets_only_its_own(scene):
    alice = scene.committee.owner
    cohort = SealedKey(scene.header)
    assert verdicts(scene, scene.hospital, cohort, FILES, SECRET, job_of(scene)) == ["ok", "ok", "ok", "UNKNOWN_OWNER"]
    namesake = job_of(scene, owner_identity=scene.bob.identity.public)
    assert verdicts(scene, alice, job_of(scene), cohort, namesake) == ["ok", "UNKNOWN_OWNER", "UNKNOWN_OWNER"]
    stranger = replace(scene.hospital, identity=Identity.generate())
    assert verdicts(scene, stranger, FILES) == "UNKNOWN_OWNER"
    assert verdicts(scene, scene.heir, FILES) == "UNKNOWN_OWNER"
    of_namesake = SealedKey(scene.sealed(stranger))
    of_other_cluster = SealedKey(scene.sealed(cluster="pilot"))
    later = replace(FILES, epoch=2)
    expected = ["ok", "UNKNOWN_OWNER", "UNKNOWN_KEY", "EPOCH"]
    assert verdicts(scene, scene.hospital, FILES, of_namesake, of_other_cluster, later) == expected
    assert verdicts(scene, scene.hospital, later) == "EPOCH"


def test_no_seed_and_no_share_is_encrypted_more_weakly_than_its_key(scene):
    scene.committee.generate("strong", suite="MLKEM1024_P384")
    with pytest.raises(KeyquorumError, match="weaker suite than key strong") as caught:
        draft(scene, scene.hospital, FILES)
    assert caught.value.next_step.endswith("backup keygen FILE --suite MLKEM1024_P384")
    vault = RecipientKey.generate("MLKEM1024_P384")
    answer = draft(scene, scene.hospital, FILES, replace(FILES, key_id="strong"), vault=vault)
    assert answer.given().total() == 1
    assert "weaker suite than key strong" in answer.shares[1]


def test_an_owner_that_is_younger_than_the_backup_is_left_to_the_admin(scene):
    carol = replace(scene.bob, name="carol", identity=Identity.generate())
    answer = draft(scene, carol, FILES, SealedKey(scene.sealed(carol)), SealedKey(scene.header))
    assert (answer.knows_owner, answer.given().total(), answer.refused().total()) == (False, 2, 1)
    assert draft(scene, scene.bob, FILES).knows_owner
    assert verdicts(scene, replace(scene.bob, name="carol"), FILES) == "UNKNOWN_OWNER"


def test_revoked_owners_and_jobs_are_refused_until_the_lift(scene):
    alice = scene.committee.owner
    job = job_of(scene)
    about = {"reason": "stolen", "at": START}
    entries = [
        {"target": "owner", "subject": scene.hospital.identity.public.fingerprint, **about},
        {"target": "job", "subject": job.job_id, **about},
    ]
    enter(scene.committee, scene.order("revocations", {"revoked": entries, "lifted": []}))
    assert verdicts(scene, scene.hospital, FILES) == "REVOKED"
    assert verdicts(scene, alice, FILES, job) == ["ok", "REVOKED"]
    enter(scene.committee, scene.order("revocations", {"revoked": [], "lifted": entries}))
    assert verdicts(scene, scene.hospital, FILES) == ["ok"]


def test_an_owners_transfer_passes_everything_to_the_heir(scene):
    scene.transfer()
    items = FILES, SealedKey(scene.header)
    assert verdicts(scene, scene.hospital, *items) == "UNKNOWN_OWNER"
    assert verdicts(scene, scene.heir, *items) == ["ok", "ok"]


def test_the_operators_transfer_passes_only_recoverable_epochs(scene):
    scene.transfer(by_operators=True)
    items = FILES, SECRET, SealedKey(scene.header), RECOVERABLE_FILES, SealedKey(scene.recoverable)
    assert verdicts(scene, scene.heir, *items) == ["POLICY", "POLICY", "POLICY", "ok", "ok"]


def test_a_removed_owner_is_refused_and_its_namesake_gets_none_of_its_keys(scene):
    first = scene.member("a1")
    scene.generate("key-3")
    hers = NamedKey("key-3", 1, "data", "files")
    assert verdicts(scene, first, hers) == ["ok"]
    scene.lists()
    assert verdicts(scene, first, hers) == "UNKNOWN_OWNER"
    scene.remove("dora")
    assert verdicts(scene, first, hers) == "UNKNOWN_OWNER"
    assert verdicts(scene, scene.member("b2"), hers) == "POLICY"


def test_an_erased_epoch_is_refused(scene):
    committee = scene.committee
    erasure = erasure_of(Destroy(committee, "key-2", 1).plan, scene.node.changes)
    enter(committee, sign_bulletin(erasure, [node.identity for node in committee.nodes.values()]))
    assert verdicts(scene, scene.hospital, FILES, RECOVERABLE_FILES) == ["ok", "KEY_STATE"]


def signed_by_another(scene, signer, **changes):
    """A header in the hospital's name."""
    return SealedKey(scene.sealed(**changes).signed_by(signer.identity))


def delegate(scene, *delegations):
    who = {"owner": "hospital", "identity": scene.hospital.identity.public}
    change = owners_change(scene.committee, scene.hospital.identity, Delegations(**who, delegations=delegations))
    enter(scene.committee, change)


def member(keys, action):
    fingerprint = keys.identity.public.fingerprint
    return Delegation(name=keys.name, fingerprint=fingerprint, actions=(action,), not_after=2**40, nonce="0" * 32)


@pytest.mark.quick
@pytest.mark.parametrize(("layout", "action", "other"), [("file", "store", "submit"), ("job", "submit", "store")])
def test_only_a_present_or_former_member_may_have_signed_a_header(scene, layout, action, other):
    of_bob = signed_by_another(scene, scene.bob, layout=layout)
    of_stranger = signed_by_another(scene, replace(scene.bob, identity=Identity.generate()), layout=layout)
    items = FILES, of_bob, of_stranger
    delegate(scene, member(scene.bob, other))
    assert verdicts(scene, scene.hospital, *items) == ["ok", "DELEGATION", "DELEGATION"]
    delegate(scene, member(scene.bob, action))
    delegate(scene)
    assert verdicts(scene, scene.hospital, *items) == ["ok", "ok", "DELEGATION"]


def test_the_jobs_of_workloads_are_answered_but_no_data_sets_of_strangers(scene):
    workloads = {"fingerprint": "", "issuer": "github", "claims": {"sub": "repo:acme/app:*"}}
    delegate(scene, replace(member(scene.bob, "submit"), **workloads))
    pod = replace(scene.bob, identity=Identity.generate())
    items = signed_by_another(scene, pod, layout="job"), signed_by_another(scene, pod)
    assert verdicts(scene, scene.hospital, *items) == ["ok", "DELEGATION"]


def test_an_owner_vouches_for_a_member_who_is_younger_than_the_backup(scene):
    locked = Locked("cohort", (signed_by_another(scene, scene.bob),), open=None)
    fingerprint = scene.bob.identity.public.fingerprint
    [_, refusal] = draft(scene, scene.hospital, FILES, *locked.items).shares
    assert refusal.endswith(f"--trust-signer {fingerprint}")
    for trusted, verdict in ([fingerprint], "ok"), (["0" * 64], "DELEGATION"):
        items = vouched_for(locked, trusted, scene.hospital.identity).items
        assert verdicts(scene, scene.hospital, FILES, *items) == ["ok", verdict]


def test_an_owner_that_the_backup_does_not_know_gets_no_strangers_data(scene):
    carol = replace(scene.bob, name="carol", identity=Identity.generate())
    planted = SealedKey(scene.sealed(carol).signed_by(scene.bob.identity))
    assert verdicts(scene, carol, FILES, planted) == ["ok", "DELEGATION"]


def test_a_secret_below_the_oldest_epoch_of_its_cipher_is_refused(scene):
    who = {"owner": "hospital", "identity": scene.hospital.identity.public}
    limit = CipherValue(**who, key_id="key-1", name="secrets", oldest=2)
    enter(scene.committee, owners_change(scene.committee, scene.hospital.identity, limit))
    assert verdicts(scene, scene.hospital, SECRET, replace(SECRET, name="others")) == ["EPOCH", "ok"]
