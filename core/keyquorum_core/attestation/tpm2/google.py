"""Verifies Google's certificate for the attestation key (AK) of a Compute Engine vTPM (docs/spec/evidence-tpm2.md).

Google certifies the AK itself, so no credential is needed to enrol it. The certificate also names the instance.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from keyquorum_core.attestation.formats import der
from keyquorum_core.attestation.tpm2.endorsement import verify_chain
from keyquorum_core.attestation.tpm2.keys import read_spki
from keyquorum_core.errors import Reason, RefusedError

_INSTANCE = "1.3.6.1.4.1.11129.2.1.21"
_SECURITY_PROPERTIES, _IS_PRODUCTION = 0xA0, 0xA1


@dataclass(frozen=True, slots=True)
class GoogleKey:
    """A certified AK and its instance. ``ak`` is the fingerprint that the inventory lists."""

    ak: str
    zone: str
    project: str
    instance_id: str
    instance_name: str


def verify_google_ak(
    certificate: bytes, *, known: Sequence[bytes], pinned_roots: Collection[str], now: int
) -> GoogleKey:
    """Verify that the certificate is for a signing key of a production instance. ``known`` are Google's CAs.

    Raises the errors of :func:`verify_chain`, and :class:`RefusedError` ``PROVENANCE``.
    """
    leaf = verify_chain([certificate], pinned_roots=pinned_roots, now=now, known=known)[0]
    if leaf.usages != {"sign"}:
        raise _refused("a key that can only sign", f"a key that can {', '.join(sorted(leaf.usages)) or 'do anything'}")
    if _INSTANCE not in leaf.extensions:
        raise _refused(f"the extension {_INSTANCE}, which names the instance", "none")
    zone, _, project, number, name, *rest = der.one(leaf.extensions[_INSTANCE]).members(least=5)
    properties = der.one(rest[0].of(_SECURITY_PROPERTIES)).members() if rest else []
    if [der.one(each.content).boolean() for each in properties if each.tag == _IS_PRODUCTION] != [True]:
        raise _refused("a production instance", "a test instance")
    return GoogleKey(read_spki(leaf.spki).fingerprint, zone.text(), project.text(), str(number.natural()), name.text())


def _refused(expected: str, actual: str) -> RefusedError:
    return RefusedError(
        Reason.PROVENANCE,
        "the certificate is not for the attestation key of a Google vTPM",
        expected=expected,
        actual=actual,
    )
