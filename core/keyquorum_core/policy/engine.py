"""Evaluates a set of policies for a request (docs/spec/policy.md).

The default is to deny. A request is permitted if at least one ``permit`` matches, no ``forbid`` matches, and no policy
failed. Cedar ignores policies that fail. Here a failure denies the request, because the failed policy could be a
``forbid``.

Cedar needs about a microsecond for each policy in a set, so it gets only the policies that can match the request, and
only the values that these read. A policy for another classification, for example, is left out. No decision changes:
``tests/unit/policies/test_policy_engine.py`` compares it with Cedar's decision over all policies
(:meth:`PolicyEngine.decide_afresh`).
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final, TypeAlias

import cedarpy

from keyquorum_core.encoding.transcript import H, u64be
from keyquorum_core.policy.facts import EVERY_CLASSIFICATION, MISSING, Entity, Path, PolicyRequest
from keyquorum_core.policy.policies import Policy, PolicySet, handle
from keyquorum_core.policy.syntax import paths_of

_KEPT_SLICES: Final = 1024
_KEPT_PRINCIPALS: Final = 1024


@dataclass(frozen=True, slots=True)
class CedarDecision:
    """A decision, and the policies that led to it."""

    permitted: bool
    action: str
    policies: tuple[str, ...]
    """The sorted ids of the permits that matched, or of the forbids. Empty if no policy permitted the request."""
    failed: tuple[str, ...]
    """The ids of policies that could not be evaluated."""
    bundle_digest: str
    bundle_version: int
    list_versions: Mapping[str, int]
    digest: bytes
    """32 bytes that identify the decision and everything that it is based on (docs/spec/policy.md)."""

    @property
    def outcome(self) -> str:
        return "permit" if self.permitted else "deny"

    def as_dict(self) -> dict[str, object]:
        return {
            "outcome": self.outcome,
            "action": self.action,
            "policies": list(self.policies),
            "failed": list(self.failed),
            "bundle_digest": self.bundle_digest,
            "bundle_version": self.bundle_version,
            "lists": dict(self.list_versions),
            "digest": self.digest.hex(),
        }


_Outcome: TypeAlias = tuple[bool, tuple[str, ...], tuple[str, ...]]


class PolicyEngine:
    """Evaluates one set of policies. Only one thread may use it.

    ``bundle_digest`` (hex) and ``bundle_version`` identify the bundle of the policies in each decision.
    """

    def __init__(self, policies: PolicySet, *, bundle_digest: str, bundle_version: int) -> None:
        self.policies = policies
        self.bundle_digest = bundle_digest
        self.bundle_version = bundle_version
        self.lists = policies.lists
        """The names of the controlled lists that the policies need."""
        reading = [policy for policy in policies.policies if ("resource", "unprepared") in policy.paths]
        self.file_names = sorted({name for each in reading for name in each.texts_beside(("resource", "unprepared"))})
        """The names of files that the policies spell out. A private manifest can show them, and gives nothing away."""
        self.reads_file_names = frozenset(
            classification
            for policy in reading
            for classification in policy.equalities.get(("resource", "classification"), (EVERY_CLASSIFICATION,))
        )
        """The classifications whose jobs must show the names of their files."""
        self._digest_bytes = bytes.fromhex(bundle_digest)
        conditions = (condition for policy in policies.policies for condition in policy.conditions)
        self._places = _Places({path for condition in conditions for path in paths_of(condition.expr)})
        values: dict[Path, set[str]] = {}
        for policy in policies.policies:
            for path, strings in policy.equalities.items():
                values.setdefault(path, set()).update(strings)
        self._compared = tuple((path, frozenset(values[path])) for path in sorted(values))
        self._slices: dict[tuple[object, ...], cedarpy.PolicySet] = {}
        self._approving = [(each, names) for each in policies.policies if (names := each.approvers)]

    def approvers(self, request: PolicyRequest) -> frozenset[str]:
        """The people whom the policies for this request name as approvers."""
        return frozenset(name for each, names in self._approving if self._may_matter(each, request) for name in names)

    def decide(self, request: PolicyRequest) -> CedarDecision:
        """Decide a request. This does not raise errors: a policy that fails denies the request."""
        permitted, policies, failed = ask(self._slice(request), request, self._places)
        versions = {
            name: listing["version"]
            for name in ("export", "sanctions")
            if isinstance(listing := request.context.get(name), (dict, Mapping))  # the second test is slow
        }
        digest = H(
            "keyquorum/v1/policy-decision",
            self._digest_bytes,
            u64be(self.bundle_version),
            request.text().encode(),
            b"permit" if permitted else b"deny",
            "\n".join(policies).encode(),
            "\n".join(failed).encode(),
        )
        return CedarDecision(
            permitted,
            request.action,
            policies,
            failed,
            self.bundle_digest,
            self.bundle_version,
            versions,
            digest,
        )

    def decide_afresh(self, request: PolicyRequest) -> tuple[bool, tuple[str, ...], tuple[str, ...]]:
        """Let Cedar evaluate all policies for the whole request, without leaving anything out.

        Returns whether the request is permitted, the ids of the policies that decided, and the ids of those that
        failed.
        """
        return ask(handle(self.policies.policies), request, None)

    # -- what a decision can depend on -------------------------------------------------------------------------------

    def _slice(self, request: PolicyRequest) -> cedarpy.PolicySet:
        """The policies that can match, judging by the strings in the request."""
        found: list[object] = [request.action, request.principal.type]
        for path, known in self._compared:
            value = request.value(path)
            found.append(value if value in known else None)
        key = tuple(found)
        policies = self._slices.get(key)
        if policies is None:
            policies = handle(tuple(each for each in self.policies.policies if self._may_matter(each, request)))
            if len(self._slices) >= _KEPT_SLICES:
                self._slices.clear()
            self._slices[key] = policies
        return policies

    @staticmethod
    def _may_matter(policy: Policy, request: PolicyRequest) -> bool:
        if not policy.concerns(request.action, request.principal.type):
            return False
        return all(request.value(path) in values for path, values in policy.equalities.items())


def ask(policies: cedarpy.PolicySet, request: PolicyRequest, places: _Places | None) -> _Outcome:
    """Ask Cedar. Only the values at ``places`` are passed to Cedar, or the whole request if ``places`` is None."""
    if places is None:
        principal = _entities(request.principal, request.principal.attrs, request.principal.tags)
        resource, context = request.resource.attrs, request.context
    else:
        principal = places.principal(request)
        resource, context = places.attrs(request, "resource"), places.attrs(request, "context")
    answer = cedarpy.is_authorized(
        {
            "principal": request.principal.uid,
            "action": {"type": "Action", "id": request.action},
            "resource": request.resource.uid,
            "context": dict(context),
        },
        policies,
        principal.with_added_json_str(_entity_text(request.resource, resource, request.resource.tags)),
    )
    errors = answer.diagnostics.errors
    failed = tuple(sorted({_named_in(error) for error in errors}))
    return answer.allowed and not errors, tuple(sorted(answer.diagnostics.reasons)), failed


def _entity_text(entity: Entity, attrs: Mapping[str, object], tags: Mapping[str, int]) -> str:
    return json.dumps([{"uid": entity.uid, "attrs": attrs, "tags": tags, "parents": []}])


def _entities(entity: Entity, attrs: Mapping[str, object], tags: Mapping[str, int]) -> cedarpy.Entities:
    return cedarpy.Entities.from_json_str(_entity_text(entity, attrs, tags))


def _named_in(error: str) -> str:
    """The policy id in an evaluation error of Cedar, or the whole message if there is no id in it."""
    _, _, rest = error.partition("policy `")
    name, tick, _ = rest.partition("`")
    return name if tick else error[:200]


class _Places:
    """The places of a request that a set of policies reads. Only their values are passed to Cedar."""

    def __init__(self, paths: Iterable[Path]) -> None:
        self.paths = tuple(sorted(paths))
        self._attrs: dict[str, list[tuple[str, ...]]] = {"principal": [], "resource": [], "context": []}
        self._tags: list[str] = []
        self._all_tags = False
        for head, *rest in self.paths:
            if head == "action" or rest[:1] == ["#uid"]:
                continue
            if rest[:1] == ["#tags"]:
                self._tags += rest[1:]
                self._all_tags = self._all_tags or len(rest) == 1
            else:
                self._attrs[head].append(tuple(rest))
        self._principals: dict[str, cedarpy.Entities] = {}

    def principal(self, request: PolicyRequest) -> cedarpy.Entities:
        """The principal as a Cedar entity. The result is cached."""
        entity = request.principal
        known = self._principals.get(entity.text)
        if known is None:
            tags = entity.tags if self._all_tags else {t: entity.tags[t] for t in self._tags if t in entity.tags}
            known = _entities(entity, self.attrs(request, "principal"), tags)
            if len(self._principals) >= _KEPT_PRINCIPALS:
                self._principals.clear()
            self._principals[entity.text] = known
        return known

    def attrs(self, request: PolicyRequest, head: str) -> Mapping[str, object]:
        """The attributes that the policies read. ``head`` is ``principal``, ``resource`` or ``context``."""
        out: dict[str, object] = {}
        for names in self._attrs[head]:
            if not names:  # the whole context, as a value
                return request.context
            value = request.value((head, *names))
            if value is not MISSING:
                place = out
                for name in names[:-1]:
                    inner = place.setdefault(name, {})
                    if not isinstance(inner, dict):
                        break  # the whole record was already copied, because a policy reads it
                    place = inner
                else:
                    place[names[-1]] = dict(value) if isinstance(value, Mapping) else value
        return out
