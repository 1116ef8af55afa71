"""Tests attempts to make a custodian release what its policy denies.

The attacks use an older bundle, another custodian's bundle, or a mere claim. Each is a class that gives something to a
running custodian, as a file or through its admin's listener. The current policy must deny the same request before
and after, and nothing may be recorded.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_custodian.node import CustodianNode, open_node
from keyquorum_custodian.release.gate import ReleaseRequest
from tests.support import policies
from tests.support.bed.committee import committee_with_key
from tests.support.custodian import PASSPHRASE, Committee
from tests.support.scenes.releases_made import release_count

pytestmark = pytest.mark.slow

STRICT = '@id("strict") forbid(principal, action == Action::"release", resource);\n'
VERSION = 5


@dataclass
class Target:
    committee: Committee
    node: CustodianNode

    @property
    def file(self) -> Path:
        return self.node.config.path(self.node.config.bulletins) / "policy.json"

    def bundle(self, **changes: object) -> bytes:
        """Return a lenient bundle, signed by operators that the custodian trusts, unless ``changes`` say otherwise."""
        members: dict[str, object] = {
            "signers": [self.committee.operator.identity],
            "custodians": ["ch-1"],
            "version": VERSION + 1,
            "cluster_id": self.committee.roster.cluster_id,
            **changes,
        }
        return policies.bundle(**members)  # type: ignore[arg-type]

    def document(self, kind: str, body: dict[str, object]) -> bytes:
        now, cluster_id = int(self.committee.clock()), self.committee.roster.cluster_id
        bulletin = Bulletin("demo", kind, VERSION + 1, now - 5, now + 500, body, cluster_id=cluster_id)
        return sign_bulletin(bulletin, [self.committee.operator.identity])

    def request(self) -> ReleaseRequest:
        return self.committee.owner_request()

    def denies(self, request: ReleaseRequest | None = None) -> None:
        before = release_count(self.node.keystore)
        with pytest.raises(KeyquorumError) as caught:
            self.node.gate.release(request or self.request())
        assert caught.value.details["check"] == "policy"
        assert caught.value.details["policies"] == "strict"
        assert caught.value.details["policy_version"] == str(VERSION)
        assert release_count(self.node.keystore) == before


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    committee = committee_with_key(tmp_path_factory.mktemp("hostile-policies"))
    found = Target(committee, committee.nodes["ch-1"])
    found.node.bulletins.accept(found.bundle(version=VERSION, text=policies.ALLOW_ALL + STRICT))
    yield found
    committee.close()


class RollsBack:
    """An older bundle, genuinely signed at its time."""

    reason = Reason.ROLLBACK

    def forge(self, target: Target) -> bytes:
        return target.bundle(version=VERSION - 1)


class SameVersionOtherContent(RollsBack):
    """Two bundles of one version: which one is in force must not depend on which came last."""

    def forge(self, target: Target) -> bytes:
        return target.bundle(version=VERSION)


class AnothersBundle:
    """A newer bundle that the same signers made for a more lenient custodian."""

    reason = Reason.POLICY

    def forge(self, target: Target) -> bytes:
        return target.bundle(custodians=["is-1", "no-1"])


class TheCoordinatorsBundle(AnothersBundle):
    """A bundle for the coordinator, whose policy only decides which jobs it accepts."""

    def forge(self, target: Target) -> bytes:
        return target.bundle(custodians=[])


class AnotherClusters:
    reason = Reason.BULLETIN

    def forge(self, target: Target) -> bytes:
        return target.bundle(cluster="other")


class SignedByNobodyItTrusts:
    reason = Reason.SIGNATURE

    def forge(self, target: Target) -> bytes:
        return target.bundle(signers=[Identity.generate()])


class AltersWhatWasSigned(SignedByNobodyItTrusts):
    def forge(self, target: Target) -> bytes:
        good = json.loads(target.bundle())
        other = json.loads(target.bundle(text=policies.ALLOW_ALL + "// more\n"))
        return json.dumps({**good, "payload": other["payload"]}).encode()


class AnotherKindOfDocument:
    """A list, under the name of the policy's file."""

    reason = Reason.BULLETIN

    def forge(self, target: Target) -> bytes:
        return target.document("export-list", {"entries": []})


class OverflowsTheParser:
    """Signed, and deep enough to overflow the stack of Cedar's parser."""

    reason = Reason.TOO_LARGE

    def forge(self, target: Target) -> bytes:
        deep = "(" * 20_000 + "true" + ")" * 20_000
        text = f'@id("deep") permit(principal, action, resource) when {{ {deep} }};'
        body = {"custodians": ["ch-1"], "policies": {"deep.cedar": text}, "seat": "custodian"}
        return target.document("policy", body)


ATTACKS = [
    RollsBack(),
    SameVersionOtherContent(),
    AnothersBundle(),
    TheCoordinatorsBundle(),
    AnotherClusters(),
    SignedByNobodyItTrusts(),
    AltersWhatWasSigned(),
    AnotherKindOfDocument(),
    OverflowsTheParser(),
]


@pytest.mark.parametrize("attack", ATTACKS, ids=lambda attack: type(attack).__name__)
def test_a_hostile_bundle_changes_nothing(target: Target, attack: RollsBack) -> None:
    target.denies()
    forged = attack.forge(target)
    target.file.write_bytes(forged)
    target.denies()
    assert any(str(attack.reason) in warning for warning in target.node.warnings())
    if not isinstance(attack, AnotherKindOfDocument):  # it would accept a list as a list
        with pytest.raises(KeyquorumError) as caught:
            target.node.bulletins.accept(forged)
        assert caught.value.reason is attack.reason
    target.denies()


def test_an_older_bundle_does_not_come_back_with_a_restart(target: Target) -> None:
    target.file.write_bytes(target.bundle(version=1))
    target.node.close()
    del target.committee.nodes["ch-1"]
    target.node = target.committee.nodes["ch-1"] = open_node(
        target.committee.directory("ch-1"), PASSPHRASE, clock=target.committee.clock
    )
    target.denies()


def test_a_coordinator_that_claims_a_permit_is_not_heard(target: Target) -> None:
    """A request has no field for a verdict. Writing a verdict into the leaf makes the leaf invalid."""
    request = target.request()
    target.denies(request)
    leaf = {**json.loads(request.leaf), "policy": "permit", "decision_sha256": "ab" * 32}
    claimed = json.dumps(leaf, sort_keys=True, separators=(",", ":")).encode()
    with pytest.raises(KeyquorumError) as caught:
        target.node.gate.release(ReleaseRequest(request.manifest, b"", claimed))
    assert caught.value.details["check"] == "leaf"
    target.denies()
