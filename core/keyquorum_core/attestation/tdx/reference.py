"""The section ``tdx`` of the reference values (docs/spec/evidence-tdx.md)."""

from __future__ import annotations

import re
from dataclasses import dataclass

from keyquorum_core.attestation.formats.reference_fields import bad, hex_values, pinned_roots, unique, until
from keyquorum_core.attestation.roles import Roles, read_roles
from keyquorum_core.attestation.roots import INTEL_ROOTS
from keyquorum_core.encoding.strict_json import Fields

EXCEPTABLE = frozenset(
    {
        "SWHardeningNeeded",
        "ConfigurationNeeded",
        "ConfigurationAndSWHardeningNeeded",
        "OutOfDate",
        "OutOfDateConfigurationNeeded",
        "TDRelaunchAdvised",
        "TDRelaunchAdvisedConfigurationNeeded",
    }
)
"""The TCB statuses for which an exception is possible. ``Revoked`` is not one of them."""

_WHAT = "TDX reference values"
_ADVISORY = re.compile(r"[A-Z][A-Z0-9]{0,15}(-[A-Z0-9]{1,16}){1,4}", re.ASCII)
_MAX_IMAGES = 1024
_MAX_VALUES = 256
_MAX_EXCEPTIONS = 256
_MAX_COLLATERAL_AGE = 400 * 86400
_MEASUREMENT_BYTES = 48
_RTMRS = 4


@dataclass(frozen=True, slots=True)
class TcbException:
    """A TCB status or an advisory that is accepted until the end of the second ``until`` (unix time)."""

    name: str
    until: int


@dataclass(frozen=True, slots=True)
class TdxImage:
    """An accepted image and its measurements. All measurements of a quote must belong to the same image."""

    name: str
    mrtd: bytes
    rtmrs: tuple[frozenset[bytes], ...]
    """The accepted values of RTMR0–3. Each can have several values, because they depend on the machine's
    configuration."""
    mrconfigid: frozenset[bytes]
    until: int | None
    """The last unix second of the image's grace period. ``None`` if it has no end."""
    roles: Roles = None


@dataclass(frozen=True, slots=True)
class TdxReferenceValues:
    """Checked reference values for TDX, read by :meth:`parse`."""

    roots: frozenset[str]
    """Intel roots, as SHA-256 of SubjectPublicKeyInfo in hex."""
    development_roots: frozenset[str]
    images: tuple[TdxImage, ...]
    minimum_tcb_evaluation_data_number: int
    max_collateral_age: int
    """Seconds."""
    tcb_exceptions: tuple[TcbException, ...]
    allow_sept_ve: bool = False
    """Whether a TD may run without SEPT_VE_DISABLE, because its paravisor handles the exceptions."""

    @property
    def pinned_roots(self) -> frozenset[str]:
        return self.roots | self.development_roots

    @property
    def trusts_development(self) -> bool:
        """Whether a development root is trusted, so that evidence not made by hardware can be accepted."""
        return bool(self.development_roots)

    @classmethod
    def parse(cls, value: object) -> TdxReferenceValues:
        """Read the section from parsed JSON. Raises :class:`MalformedError` that names the wrong or missing member."""
        fields = Fields(value, _WHAT)
        lists, development = pinned_roots(fields, _WHAT, "Intel", roots=INTEL_ROOTS)
        images = tuple(_image(each) for each in fields.list("images", min_items=1, max_items=_MAX_IMAGES))
        minimum = fields.integer("minimum_tcb_evaluation_data_number", 1, 0xFFFFFFFF)
        max_collateral_age = fields.integer("max_collateral_age", 1, _MAX_COLLATERAL_AGE)
        exceptions = tuple(_exception(each) for each in fields.list("tcb_exceptions", max_items=_MAX_EXCEPTIONS))
        allow_sept_ve = "allow_sept_ve" in fields and fields.boolean("allow_sept_ve")
        fields.done()
        unique(_WHAT, "images", [each.name for each in images])
        unique(_WHAT, "tcb_exceptions", [each.name for each in exceptions])
        return cls(lists["roots"], development, images, minimum, max_collateral_age, exceptions, allow_sept_ve)


def _image(value: object) -> TdxImage:
    what = f"{_WHAT}.images"
    fields = Fields(value, what)
    image = TdxImage(
        name=fields.text("name", max_length=128),
        mrtd=fields.hex("mrtd", _MEASUREMENT_BYTES),
        rtmrs=tuple(
            hex_values(fields, what, f"rtmr{index}", _MEASUREMENT_BYTES, minimum=1, maximum=_MAX_VALUES)
            for index in range(_RTMRS)
        ),
        mrconfigid=hex_values(fields, what, "mrconfigid", _MEASUREMENT_BYTES, minimum=1, maximum=_MAX_VALUES),
        until=until(fields),
        roles=read_roles(fields, what),
    )
    fields.done()
    if not any(image.mrtd):
        raise bad(what, "mrtd", "a value that is not all zeros", "zeros")
    return image


def _exception(value: object) -> TcbException:
    fields = Fields(value, f"{_WHAT}.tcb_exceptions")
    status = "status" in fields
    name = fields.text("status" if status else "advisory", max_length=64)
    end = fields.integer("until", 1)
    fields.done()
    if status and name not in EXCEPTABLE:
        raise bad(_WHAT, "tcb_exceptions", f"a status among {', '.join(sorted(EXCEPTABLE))}", ascii(name))
    if not status and not _ADVISORY.fullmatch(name):
        raise bad(_WHAT, "tcb_exceptions", "an advisory id such as INTEL-SA-00615", ascii(name))
    return TcbException(name, end)
