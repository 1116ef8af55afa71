"""Real custodians with owners that transfer their names."""

import secrets
from dataclasses import replace

from keyquorum.cluster.files.keyfiles import PublicKeys
from keyquorum.data.key_requests import make_request
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.changes.owners import (
    DataSetValue,
    ListedGrant,
)
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.topics import Topic
from keyquorum_core.changes.transfers import OwnerTransfer
from keyquorum_core.changes.waiting import Waited
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.datasets.parts import DataInput
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.joining.register import Register
from keyquorum_core.joining.request import JoinRequest
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_custodian.cli.owners import owner_add
from keyquorum_custodian.trust.delivery import DocumentDelivery
from keyquorum_custodian.trust.owners import add_owner
from keyquorum_custodian.trust.review import DocumentReview
from keyquorum_local.layout import SERVICES
from keyquorum_runtime.joining.memory import JoiningStore
from tests.support import policies
from tests.support.bed.clock import START
from tests.support.bed.operator_changes import commit_policy
from tests.support.ceremonies import Make
from tests.support.custodian import THREE
from tests.support.data_sets import Scene as DataScene
from tests.support.data_sets import key_request, sealing_key_of
from tests.support.scenes.changes import acceptance, enter, owners_change, show
from tests.support.scenes.transitions import approve, asked, continue_log, vouch, withhold_decisions

PERIOD = 100


class Scene(DataScene):
    """The hospital has data under ``key-1``, and under the recoverable ``key-2``. Bob is another owner."""

    _missed = None

    def __init__(self, folder, custodians=THREE, threshold=2):
        super().__init__(folder, custodians, threshold)
        self.passes(0)

    def build(self, folder, custodians, needed):
        super().build(folder, custodians, needed)
        committee = self.committee
        self.old_grant = self.grant(not_after=START + 9999)
        self.bob = self.admit("bob")
        for name in committee.ids:
            with (committee.directory(name) / "custodian.toml").open("r+") as file:
                text = file.read().replace("waiting_period = 604800", f"waiting_period = {PERIOD}")
                file.truncate(file.seek(0))
                file.write(text)
        self.start_with(policies.ALLOW_ALL + SERVICES)
        self.generate("key-2", recoverable=True)
        self.recoverable = self.sealed(to=sealing_key_of(committee, "key-2"), name="scans")
        self.heir = replace(self.bob, name="hospital")

    def start_with(self, cedar):
        self.restart()
        commit_policy(self.committee, cedar)

    def look(self):
        """A server does this every second."""
        for node in self.committee.nodes.values():
            assert node.added_owners.look() == []

    def generate(self, key_id, **policy):
        self.look()
        self.committee.clock.now += 1
        making = Make(self.committee, self.committee.plan(key_id, policy=KeyPolicy(**policy)))
        making.confirm()
        enter(self.committee, making.certificate)

    def admit(self, name, request="", canary=False, identity=None):
        keys = replace(self.hospital, name=name, identity=identity or Identity.generate())
        public = PublicKeys(name, "owner", keys.identity.public, keys.recipient.public).to_bytes()
        self.remove(name)
        for each in self.committee.ids:
            add_owner(self.committee.directory(each) / "owners", public, request=request, canary=canary)
        self.look()
        return keys

    def remove(self, name):
        for each in self.committee.ids:
            (self.committee.directory(each) / "owners" / f"{name}.json").unlink(missing_ok=True)

    def passes(self, seconds):
        self.committee.clock.now += seconds
        show(self.committee)
        self.node = self.committee.nodes["ch-1"]
        self.worker, self.signing = RecipientKey.generate(), Identity.generate()
        self.evidence = self.committee.evidence(self.worker, self.signing)

    def announce(self, giver=None, heir=None, *, by_operators=False, name="hospital", entered=True):
        giver, heir = giver or self.hospital, heir or self.bob
        value = OwnerTransfer(name, giver.identity.public, heir.name, heir.identity.public.fingerprint, by_operators)
        before = self.node.changes.newest(value.topic)
        change = value.change(self.committee.roster, int(self.committee.clock()), before.digest if before else "")
        content = sign_bulletin(change, [(self.committee.operator if by_operators else giver).identity])
        if entered:
            enter(self.committee, content, acceptance(self.committee, heir, content))
        return content

    def miss_decisions(self):
        """In this log, the custodians' keys count the periods, in place of others that see them decided."""
        withhold_decisions(self.committee)
        self._missed = self.committee.ledger

    def words_for(self, content):
        committee, digest = self.committee, name_of(content).digest
        signers = [node.identity for node in committee.nodes.values()]
        return [
            Waited(digest, each.public.fingerprint).sign(each, committee.roster, int(committee.clock()))
            for each in signers
        ]

    def offers(self):
        return [each for node in self.committee.nodes.values() for each in node.waiting.offers()]

    def transfer(self, *given, **named):
        content = self.announce(*given, **named)
        self.passes(PERIOD)
        enter(self.committee, *(self.words_for(content) if self._missed is self.committee.ledger else self.offers()))

    def order(self, kind, body):
        committee, before, now = self.committee, self.node.changes.newest(Topic(kind)), int(self.committee.clock())
        version, replaces = (int(before.value) + 1, before.digest) if before else (1, "")
        place = {"cluster_id": committee.roster.cluster_id, "replaces": replaces}
        return sign_bulletin(
            Bulletin("demo", kind, version, now, now + 9999, body, **place), [committee.operator.identity]
        )

    def member(self, request, keys=None):
        """The list of members gives the name dora to this request, with new keys unless some are given."""
        for node in self.committee.nodes.values():
            DocumentReview(node.config).choose("automatic")
        enter(self.committee, self.order("members", {"owner dora": request * 32}))
        return self.admit("dora", request * 32, identity=keys and keys.identity)

    def joins(self, keys, *on_board, hidden_from=()):
        """Dora makes a new request with these keys, and is admitted. Custodians take her file from the board."""
        public = PublicKeys("dora", "owner", keys.identity.public, keys.recipient.public).to_bytes()
        request = JoinRequest("demo", "owner", "dora", secrets.token_hex(32), {"csr": b"", "public": public})
        self.lists(request)
        self.deliver(request, *on_board, hidden_from=hidden_from)
        return request

    def lists(self, request=None):
        for node in self.committee.nodes.values():
            DocumentReview(node.config).choose("automatic")
        enter(self.committee, self.order("members", {"owner dora": request.digest} if request else {}))

    def deliver(self, *on_board, hidden_from=()):
        for name, node in self.committee.nodes.items():
            shown = [] if name in hidden_from else [each.encode() for each in on_board]
            delivery = DocumentDelivery.__new__(DocumentDelivery)  # without a connection to a board
            delivery._config, delivery._review = node.config, DocumentReview(node.config)
            delivery._memory = JoiningStore(node.config.directory)
            delivery._install_owners(Register("demo", None, [], shown, 0))
        self.look()

    def owner_add(self, keys):
        for name in self.committee.ids:
            file = self.committee.directory(name) / "added.pub.json"
            file.write_bytes(PublicKeys(keys.name, "owner", keys.identity.public, keys.recipient.public).to_bytes())
            owner_add(file, file.parent)
        self.look()

    def continues(self, *order):
        """A new log has the old one's changes in this order, or all. Admins approve it, if they are asked."""
        committee = self.committee
        continue_log(committee, committee.ledger.checkpoint().checkpoint, order or committee.ledger.contents)
        vouch(committee)
        for node in committee.nodes.values():
            if asked(node, "continuation"):
                approve(node, "continuation")
        assert not vouch(committee)
        self.passes(0)

    def revocation(self, keys):
        entry = {"target": "owner", "subject": keys.identity.public.fingerprint, "reason": "has left", "at": START}
        return self.order("revocations", {"revoked": [entry], "lifted": []})

    def asks(self, keys, header=None, key_id="key-1", epoch=1):
        """What ch-1 says to a request for a data set's key, or without a header for a key that depends on the name."""
        signed = make_request(
            keys,
            keys.recipient,
            key_id=header.key_id if header else key_id,
            epoch=epoch,
            purpose="data",
            name=header.digest if header else "files",
            classification="personal",
            export_control="",
            now=int(self.committee.clock()),
        )
        request = key_request(self.committee, signed, keys)
        return self.outcome(replace(request, data=(DataInput(header.encoded),) if header else ()))

    def outcome(self, request):
        try:
            self.node.gate.release(request)
        except KeyquorumError as error:
            return error.reason
        return "ok"

    def listed(self, signer=None, header=None, **limits):
        """A grant to alice, which the hospital or its heir signs and lists."""
        header, keys = header or self.header, signer or self.hospital
        named = {"signer": keys.identity.public} if signer else {}
        to = self.committee.owner.identity.public.fingerprint
        grant = Grant(header.digest, "alice", START, START + 9999, secrets.token_hex(16), to_identity=to)
        grant = replace(grant, listed=True, **named, **limits)
        about = {"owner": "hospital", "identity": self.hospital.identity.public, "name": header.description.name}
        value = DataSetValue(**about, digest=header.digest, grants=(ListedGrant.of(grant),), **named)
        enter(self.committee, owners_change(self.committee, keys.identity, value))
        return grant.sign(keys.identity)

    def uses(self, grant, header=None):
        header = header or self.header
        return self.outcome(self.request(header, grant, self.job(header, key_id=header.key_id)))

    def restart(self):
        self.committee.close()
        self.committee.open_all()
        self.passes(0)
