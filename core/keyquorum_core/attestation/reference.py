"""The reference values: a document, signed by the operators, that says which evidence a cluster accepts
(docs/spec/evidence.md).

It has one section for each type of evidence. A type without a section is refused. A section's fields are required,
except those that later releases have added, and a field that is needed to accept anything cannot be empty. A grace
period lets a section accept an older value until a date.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, Final

from keyquorum_core.attestation.evidence_type import load_type
from keyquorum_core.attestation.roles import AcceptedImage, Roles
from keyquorum_core.attestation.roots import AMD_ROOTS
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.evidence_types import EVIDENCE_TYPES
from keyquorum_core.operators.bulletin import Bulletin, BulletinKind

_WHAT = "reference values"
_MAX_EVIDENCE_AGE = 7 * 24 * 3600


@dataclass(frozen=True, slots=True)
class ReferenceValues:
    """Checked reference values, read by :meth:`read`. Only the code of accepted types is loaded."""

    version: int
    digest: str
    """SHA-256 of the bulletin's payload, hex."""
    max_evidence_age: int
    """How many seconds an appraisal is valid, counted from the start of the nonce's window."""
    sections: Mapping[str, Any]
    """By type of evidence, as :meth:`EvidenceType.read_section` returns them."""
    grace_periods: tuple[tuple[str, int], ...] = ()
    """Everything that is accepted only ``until`` a second, in words, with that second."""
    only_simulated: frozenset[str] = frozenset()
    """The types whose sections name no root of their vendor, so that only simulated hardware can pass."""
    new_in_0_5: tuple[str, ...] = ()
    """The fields and bits that custodians of release 0.4 cannot read."""
    without_mitigations: tuple[str, ...] = ()
    """The AMD products whose root is trusted, but which ``required_mitigations`` does not list."""

    @property
    def types(self) -> tuple[str, ...]:
        """The types of evidence that are accepted."""
        return tuple(sorted(self.sections))

    def section(self, kind: str) -> Any:
        """Raises :class:`RefusedError` ``EVIDENCE_TYPE`` if this type is not accepted."""
        if kind not in self.sections:
            raise RefusedError(
                Reason.EVIDENCE_TYPE,
                f"the reference values do not accept evidence of type {kind}",
                expected=", ".join(self.types),
                actual=kind,
            )
        return self.sections[kind]

    @property
    def trusts_development(self) -> bool:
        """Whether a development root is trusted, so that evidence not made by hardware can be accepted. Callers must
        warn about this."""
        return any(load_type(kind).trusts_development(section) for kind, section in self.sections.items())

    def images(self) -> Iterator[tuple[str, str, Roles]]:
        """Type, name and roles of each image that can get a key. The name is empty if a TPM's section lists none."""
        return iter(dict.fromkeys((each.type, each.name, each.roles) for each in self.accepted_images()))

    def accepted_images(self) -> Iterator[AcceptedImage]:
        """As :meth:`images`, with measurements and ends."""
        for kind, section in self.sections.items():
            yield from load_type(kind).images(section)

    def measurements(self) -> Iterator[tuple[str, str, str]]:
        """Type, name and measurement (hex) of each image that revocations can name."""
        for kind, section in self.sections.items():
            for name, measurement in load_type(kind).measurements(section):
                yield kind, name, measurement.hex()

    def warnings(self) -> list[str]:
        """What operators should correct in these reference values."""
        found = [each for kind in self.types for each in load_type(kind).warnings(self.sections[kind])]
        return found + self._without_roles()

    def require_stated(self) -> None:
        """For the signer of new values. Raises :class:`MalformedError` if they leave out a field whose default accepts
        more. Custodians do not check this, so values that were signed before stay in force."""
        if self.without_mitigations:
            raise MalformedError(
                Reason.MALFORMED,
                f"the {_WHAT} do not state the required mitigations of {', '.join(self.without_mitigations)}",
                expected="`required_mitigations` with each product whose root is trusted, such as {Genoa: [0, 1, 3]}",
                next_step="`keyquorum attest verify --explain` shows a machine's bits. An empty list accepts machines"
                " without AMD's fixes; see docs/guides/operator/attest.md. Nothing was signed.",
            )
        if not self.trusts_development and (problems := self._without_roles()):
            raise MalformedError(Reason.MALFORMED, problems[0], next_step="Correct the file. Nothing was signed.")

    def upgrade_notice(self) -> str:
        """What operators must know before they sign these values, if release 0.4 cannot read them. Otherwise empty."""
        if not self.new_in_0_5:
            return ""
        return (
            f"needs release 0.5 to read these reference values ({', '.join(self.new_in_0_5)}). A custodian of release"
            " 0.4 rejects them and keeps its previous values, so upgrade all custodians first"
        )

    def _without_roles(self) -> list[str]:
        missing = [f"{kind} {name!r}" if name else kind for kind, name, roles in self.images() if roles is None]
        if not missing:
            return []
        shown = ", ".join(missing[:4]) + (f" and {len(missing) - 4} more" if len(missing) > 4 else "")
        return [
            f"IMAGES WITHOUT ROLES in the reference values: {shown}. Each can get the keys of both jobs and services,"
            " although only a job worker enforces the limits of a grant. Give each image `roles`; see"
            " docs/guides/operator/attest.md."
        ]

    @classmethod
    def read(cls, bulletin: Bulletin) -> ReferenceValues:
        """Read the bulletin's body. Raises :class:`MalformedError` that names the wrong, missing or empty member."""
        fields = Fields(bulletin.body, _WHAT)
        max_evidence_age = fields.integer("max_evidence_age", 1, _MAX_EVIDENCE_AGE)
        sections = {kind: load_type(kind).read_section(fields.raw(kind)) for kind in EVIDENCE_TYPES if kind in fields}
        fields.done()
        if not sections:
            raise MalformedError(
                Reason.MALFORMED,
                f"the {_WHAT} do not accept any type of evidence",
                expected="a section for at least one type",
                actual="none",
            )
        periods = tuple(each for kind in sections for each in _grace_periods(kind, bulletin.body[kind]))
        simulated = frozenset(kind for kind in sections if _lacks_roots(bulletin.body[kind]))
        accepted = MappingProxyType(sections)
        new = tuple(dict.fromkeys(_new_in_0_5(bulletin.body)))
        unstated = tuple(sorted(set(_without_mitigations(bulletin.body))))
        return cls(bulletin.version, bulletin.digest, max_evidence_age, accepted, periods, simulated, new, unstated)


def _new_in_0_5(section: Mapping[str, Any]) -> Iterator[str]:
    """All of them belong to SEV-SNP, whose section can be inside a cloud's. The section has been checked."""
    for name, value in section.items():
        if name in ("required_mitigations", "required_policy"):
            yield name
        elif name == "platform_info":
            bits = (*value["required"], *value["allowed"])
            yield from (f"{name} {bit}" for bit in bits if isinstance(bit, int) or bit == "IOMMU_WRITE_SAFE")
        elif isinstance(value, Mapping):
            yield from _new_in_0_5(value)


def _without_mitigations(section: Mapping[str, Any]) -> Iterator[str]:
    """A section of SEV-SNP can be inside a cloud's. The section has been checked."""
    products = {AMD_ROOTS[root] for root in section.get("roots", ()) if root in AMD_ROOTS}
    yield from products - set(section.get("required_mitigations", ()))
    for value in section.values():
        if isinstance(value, Mapping):
            yield from _without_mitigations(value)


def _lacks_roots(section: object) -> bool:
    """Every type of evidence calls its vendor's roots ``roots``. A cloud's section has another type's inside."""
    if not isinstance(section, Mapping):
        return False
    return ("development_roots" in section and not section.get("roots")) or any(map(_lacks_roots, section.values()))


def _grace_periods(where: str, value: object) -> Iterator[tuple[str, int]]:
    """Every type of evidence calls the end of a grace period ``until``. The value has been checked."""
    if isinstance(value, list):
        for each in value:
            yield from _grace_periods(where, each)
    if not isinstance(value, Mapping):
        return
    if isinstance(until := value.get("until"), int):
        name = value.get("name") or next((each for each in value.values() if isinstance(each, str)), "")
        yield f"{where} {str(name)[:64]}".strip(), until
    for member, each in value.items():
        yield from _grace_periods(f"{where} {member}", each)


REFERENCE_VALUES: Final = BulletinKind("reference-values", ReferenceValues.read)
