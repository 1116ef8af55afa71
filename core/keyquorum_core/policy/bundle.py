"""Policies and lists as signed bulletins (docs/spec/policy.md).

The body of a bulletin of kind ``policy`` is ``{"seat", "custodians", "policies"}``. ``seat`` is ``coordinator`` or
``custodian``. For custodians, ``custodians`` lists the ids of those that must use the bundle. For the coordinator, it
is empty. A role refuses bundles for other roles: the coordinator's rules for accepting a job can be less strict than
the rules for releasing its key.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from keyquorum_core.encoding.names import CUSTODIAN_ID, check
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.operators.bulletin import Bulletin, BulletinKind
from keyquorum_core.policy.engine import PolicyEngine
from keyquorum_core.policy.facts import DecidingRole
from keyquorum_core.policy.lists import EXPORT_LIST, SANCTIONS_LIST, ControlledList
from keyquorum_core.policy.policies import PolicySet, load_policies

POLICY_KIND: Final = "policy"
_SEATS: Final = ("coordinator", "custodian")
MAX_NAMED: Final = 64


@dataclass(frozen=True, slots=True)
class PolicyBundle:
    """Policies for one role, loaded and checked. Create it with :meth:`make` or :meth:`read`.

    ``files`` has the source text by file name, and ``policies`` the policies in these files.
    """

    seat: str
    custodians: tuple[str, ...]
    files: Mapping[str, str]
    policies: PolicySet

    @staticmethod
    def make(seat: str, custodians: tuple[str, ...], files: Mapping[str, str]) -> PolicyBundle:
        """Load policy files for a role. Raises :class:`MalformedError` for a wrong seat or invalid policies."""
        custodians = tuple(sorted(custodians))
        for each in custodians:
            check(CUSTODIAN_ID, each, "custodian id")
        named = bool(custodians) if seat == "custodian" else not custodians
        if seat not in _SEATS or not named or len(set(custodians)) != len(custodians):
            raise MalformedError(
                Reason.MALFORMED,
                "a policy bundle must name custodians, or be for the coordinator",
                expected="coordinator without custodians, or custodian with different ids",
                actual=f"{seat[:20]!a} with {len(custodians)} custodians",
            )
        return PolicyBundle(seat, custodians, dict(sorted(files.items())), load_policies(files))

    def body(self) -> dict[str, object]:
        """The bulletin's body."""
        return {"custodians": list(self.custodians), "policies": dict(self.files), "seat": self.seat}

    @staticmethod
    def read(body: Mapping[str, object]) -> PolicyBundle:
        """Read the body of a bulletin. Raises :class:`MalformedError`, with the reason ``POLICY`` for invalid
        policies."""
        fields = Fields(dict(body), "policy bundle")
        seat = fields.text("seat", max_length=16)
        custodians = fields.texts("custodians", max_items=MAX_NAMED, max_length=32)
        members = fields.raw("policies")
        fields.done()
        if list(custodians) != sorted(custodians):
            raise MalformedError(Reason.MALFORMED, "policy bundle: custodians are not sorted", expected="sorted by id")
        if not isinstance(members, Mapping) or not all(isinstance(each, str) for each in members.values()):
            raise MalformedError(
                Reason.MALFORMED,
                "policy bundle: bad field 'policies'",
                expected="an object with a string for each file",
            )
        return PolicyBundle.make(seat, custodians, {str(name): str(text) for name, text in members.items()})

    def check_role(self, role: DecidingRole) -> None:
        """Raise :class:`RefusedError` (``POLICY``) if the bundle is for another role."""
        ours = self.seat == role.kind and (role.kind == "coordinator" or role.id in self.custodians)
        if not ours:
            raise RefusedError(
                Reason.POLICY,
                f"this policy bundle is not for {role}",
                expected=str(role),
                actual=f"{self.seat} {', '.join(self.custodians)}".strip(),
                next_step="Ask the policy's signers to sign a bundle for this custodian or coordinator.",
            )


def policy_kind(role: DecidingRole) -> BulletinKind[PolicyEngine]:
    """The kind of bulletin that contains the policies of ``role``. Bundles for other roles are refused."""

    def read(bulletin: Bulletin) -> PolicyEngine:
        bundle = PolicyBundle.read(bulletin.body)
        bundle.check_role(role)
        return PolicyEngine(bundle.policies, bundle_digest=bulletin.digest, bundle_version=bulletin.version)

    return BulletinKind(POLICY_KIND, read)


def _read_list(bulletin: Bulletin) -> ControlledList:
    return ControlledList.read(bulletin.body, bulletin.version)


EXPORT: Final = BulletinKind(EXPORT_LIST, _read_list)
SANCTIONS: Final = BulletinKind(SANCTIONS_LIST, _read_list)
