"""Keys that counted under an earlier roster deceive neither a new member nor someone who seals data offline."""

import base64
import io
import json
import time
from dataclasses import replace

import pytest

import keyquorum
from keyquorum.cli import run
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.datasets.sealing_key import SealingKey, assemble, endorse
from keyquorum_core.encoding import jcs
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.joining.register import Register
from keyquorum_core.joining.request import JoinRequest
from keyquorum_core.joining.sponsor import Sponsor, sponsor_phrase
from keyquorum_core.operators.roster import operators_file, sign_roster
from keyquorum_core.operators.roster_entries import Operator
from keyquorum_runtime.tls.certificates import self_signed
from tests.support.bed.committee import found_committee
from tests.support.boards.former_operators import OLGA, PER, QUINN, following, new_keys, with_keys
from tests.support.custodian import PASSPHRASE

pytestmark = pytest.mark.slow

DAY = 86400
NAMES = {"olga": OLGA, "per": PER, "quinn": QUINN}


def operators(*names):
    return tuple(Operator(name, NAMES[name].public) for name in names)


@pytest.fixture
def committee(tmp_path):
    return found_committee(tmp_path)


@pytest.fixture
def first(committee):
    """One of olga and per is enough."""
    return replace(committee.roster, operators=operators("olga", "per"))


# -- joining -----------------------------------------------------------------------------------------------------------


class Fork:
    """Per has left in the second roster, and signs a false second and third one with the attacker's custodians."""

    def __init__(self, first):
        self.true = following(first, operators=operators("olga", "quinn"), operator_threshold=2)
        # Its later date makes a reader try it before the true one.
        self.false = following(first, custodians=with_keys(first, new_keys(first)), issued_at=first.issued_at + 1)
        self.false_chain = [sign_roster(each, [PER]) for each in (self.false, following(self.false))]
        public = {"name": "olga", "role": "operator", "identity": base64.b64encode(OLGA.public.to_bytes()).decode()}
        parts = {"csr": b"", "public": jcs.dumps(public), "roster": b""}
        self.olga = JoinRequest(first.cluster, "operator", "olga", "00" * 32, parts)
        self.always = [self.olga.encode(), sign_roster(first, [OLGA])]
        self.began = first.issued_at

    def register(self, sponsor, *shown):
        return Register("demo", sponsor, (), [*self.always, *shown], int(time.time()))

    def sponsor(self, *shown):
        words = sponsor_phrase(self.olga, self.true.digest)
        return self.register(None, *shown).find_sponsor(words, self.began + 400 * DAY)


def test_an_operators_words_select_the_present_roster_among_forks(first):
    fork = Fork(first)
    shown = [sign_roster(fork.true, [OLGA, QUINN]), *fork.false_chain]
    assert fork.register(fork.sponsor(*shown), *shown).roster == fork.true
    # The control: a member that starts at the first roster is deceived.
    assert fork.register(Sponsor(fork.olga), *shown).roster.custodians == fork.false.custodians


def test_a_board_that_hides_the_present_roster_or_its_signatures_gets_no_member(first):
    fork = Fork(first)
    with pytest.raises(KeyquorumError) as caught:
        fork.sponsor(*fork.false_chain)
    assert caught.value.reason is Reason.DIGEST
    sponsor = fork.sponsor(sign_roster(fork.true, [OLGA, QUINN]))
    for shown in ([], [sign_roster(fork.true, [OLGA])]):
        assert fork.register(sponsor, *shown, *fork.false_chain).authority is None


def test_the_founding_words_lead_a_later_member_nowhere_even_if_the_rosters_are_hidden_at_first(first):
    fork = Fork(first)
    with pytest.raises(KeyquorumError) as caught:
        fork.register(None).find_sponsor(fork.olga.words, fork.began + DAY)
    assert caught.value.reason is Reason.STALE
    empty = Register("demo", None, (), [fork.olga.encode()], 0)
    assert fork.register(empty.find_sponsor(fork.olga.words, fork.began + DAY), *fork.false_chain).authority is None
    assert fork.register(empty.find_sponsor(fork.olga.words, fork.began - DAY)).roster == first


def test_a_member_follows_no_roster_that_permits_older_releases_again(first):
    fork, lowered = Fork(first), following(first, oldest_release="", first_roster="")
    assert fork.register(Sponsor(fork.olga), sign_roster(lowered, [OLGA])).roster == first


# -- sealing keys ------------------------------------------------------------------------------------------------------


class Site:
    """Alice's folder. The custodians' first keys were stolen and replaced; after that the roster was renewed."""

    def __init__(self, folder, roster):
        self.folder, self.stolen, self.keys = folder, new_keys(roster), new_keys(roster)
        self.old = replace(roster, custodians=with_keys(roster, self.stolen))
        self.replaced = following(self.old, custodians=with_keys(roster, self.keys))
        self.present = following(self.replaced)
        (folder / "rosters").mkdir()
        for each in (self.old, self.replaced):
            (folder / f"rosters/{each.version}.json").write_bytes(sign_roster(each, [OLGA]))
        (folder / "roster.json").write_bytes(sign_roster(self.present, [OLGA]))
        (folder / "operators.json").write_bytes(operators_file(roster.operator_identities(), 1))
        own = self_signed("demo", "owner", "alice", now=int(time.time()))
        for name, data in (("cert.pem", own.certificate), ("key.pem", own.key), ("cohort.csv", b"patient-17")):
            (folder / name).touch(mode=0o600)
            (folder / name).write_bytes(data)
        (folder / "profile.toml").write_text(
            f'cluster = "demo"\ncoordinator = "127.0.0.1:1"\ncoordinator_name = "main"\nroster = "roster.json"\n'
            f'roster_sha256 = "{self.present.digest}"\noperators = "operators.json"\nstate_dir = "state"\n'
            '[owner]\nname = "alice"\nkey = "alice.key.json"\ntls_certificate = "cert.pem"\ntls_key = "key.pem"\n'
        )
        (folder / "job").mkdir()
        (folder / "job/main.py").touch()
        (folder / "job/job.toml").write_text('entrypoint = ["python", "main.py"]\nclassification = "research"\n')

    def endorsed(self, roster, identities) -> SealingKey:
        quorum, now = roster.quorum_of(), int(time.time())
        publics = [RecipientKey.generate().public for _ in range(quorum.seed_count)]
        about = {"cluster": "demo", "key_id": "key-1", "epoch": 3, "not_after": now + DAY}
        offers = {}
        for name, identity in identities.items():
            own = [publics[index] for index in quorum.indices_of(name)]
            offers[name] = endorse(identity, quorum, own, custodian=name, **about), own
        key = assemble(sign_roster(roster, [OLGA]), "key-1", 3, offers, now)
        (self.folder / "demo.kqpub").write_bytes(key.encoded)
        return key


@pytest.fixture
def site(committee, first, monkeypatch):
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", PASSPHRASE)
    monkeypatch.setenv("XDG_STATE_HOME", str(committee.folder))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(committee.folder))
    monkeypatch.chdir(committee.folder)
    return Site(committee.folder, first)


SEAL = "seal cohort.csv --name cohort --classification research --to demo.kqpub --out made"
PACK = "job pack job --region eu --to demo.kqpub --out made"
UNPACK = "job unpack job.kqj result.kqr --to demo.kqpub --out made"


@pytest.mark.parametrize("command", [SEAL, PACK, UNPACK], ids=["seal", "pack", "unpack"])
def test_replaced_keys_forge_no_sealing_key(site, command, capsys):
    site.endorsed(site.old, site.stolen)
    assert run(f"{command} --profile profile.toml".split()) == 1
    assert "not from the custodians of the profile's roster" in capsys.readouterr().err
    assert run(f"{command} --identity alice.key.json --fingerprint {site.present.digest}".split()) == 1
    assert "from another roster" in capsys.readouterr().err
    assert not (site.folder / "made").exists()


@pytest.mark.parametrize("roster", ["the present one", "an invented successor"])
def test_replaced_keys_do_not_count_under_a_newer_roster(site, roster):
    key = site.endorsed(following(site.present, custodians=site.old.custodians), site.stolen)
    if roster == "the present one":
        envelope = base64.b64encode(sign_roster(site.present, [OLGA])).decode()
        (site.folder / "demo.kqpub").write_bytes(jcs.dumps(json.loads(key.encoded) | {"roster": envelope}))
    assert run(f"{SEAL} --profile profile.toml".split()) == 1
    assert not (site.folder / "made").exists()


def test_a_file_stays_good_until_the_custodians_keys_change(site):
    site.endorsed(site.replaced, site.keys)
    assert run(f"{PACK} --profile profile.toml".split()) == 0


@pytest.mark.parametrize("command", [SEAL, PACK, f"{PACK} --json"], ids=["seal", "pack", "pack as JSON"])
def test_the_owner_sees_which_key_and_epoch_the_courier_has_brought(site, command, capsys):
    site.endorsed(site.present, site.keys)
    assert run(f"{command} --identity alice.key.json --fingerprint {site.present.digest}".split()) == 0
    assert "key key-1 epoch 3" in "".join(capsys.readouterr())


def test_the_fingerprint_of_the_operators_alone_does_not_replace_the_roster(site, capsys):
    before = replace(site.old, oldest_release="")
    older = site.endorsed(before, site.stolen).operators
    assert run(f"{PACK} --profile profile.toml --fingerprint {older}".split()) == 1
    assert run(f"{PACK} --identity alice.key.json --fingerprint {older}".split()) == 0
    assert "compare the roster's fingerprint" in capsys.readouterr().err
    with pytest.raises(KeyquorumError) as caught:
        site.endorsed(site.old, site.stolen).require_fingerprint(older)
    assert caught.value.reason is Reason.UNKNOWN_OPERATOR


def test_the_library_seals_to_no_file_silently_without_its_fingerprint(site, caplog):
    def seal(**pin):
        about = {"name": "x", "classification": "x", "identity": "alice.key.json"}
        keyquorum.seal(io.BytesIO(b"data"), io.BytesIO(), to="demo.kqpub", **about, **pin)

    site.endorsed(site.present, site.keys)
    seal(fingerprint=site.present.digest)
    assert not caplog.text
    site.endorsed(site.old, site.stolen)
    with pytest.raises(KeyquorumError):
        seal(fingerprint=site.present.digest)
    seal()
    assert "NOT VERIFIED" in caplog.text
