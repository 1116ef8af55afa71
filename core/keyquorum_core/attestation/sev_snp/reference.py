"""The section ``sev-snp`` of the reference values (docs/spec/evidence.md)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType

from keyquorum_core.attestation.formats.reference_fields import bad, hex_values, one_of, pinned_roots, unique, until
from keyquorum_core.attestation.roles import Roles, read_roles
from keyquorum_core.attestation.roots import AMD_ROOTS
from keyquorum_core.attestation.sev_snp.bits import GUEST_POLICY, PLATFORM_INFO, describe
from keyquorum_core.attestation.sev_snp.products import Product
from keyquorum_core.encoding.strict_json import Fields

_WHAT = "SEV-SNP reference values"
_MAX_IMAGES = 1024
_MAX_VALUES = 256
_MAX_GRACE = 64
_MEASUREMENT_BYTES = 48
_MAX_CRL_AGE = 400 * 86400
_REQUIRABLE_POLICY = sum(mask for name, mask in GUEST_POLICY.items() if name not in ("DEBUG", "MIGRATE_MA"))


@dataclass(frozen=True, slots=True)
class SnpImage:
    """An accepted image, and the values that its reports can have."""

    name: str
    measurement: bytes
    host_data: frozenset[bytes]
    """32 bytes each. Zeros if the host does not provide host data."""
    id_key_digests: frozenset[bytes]
    """Digests of the keys that may sign the ID block, 48 bytes each. Zeros for a launch without an ID block."""
    author_key_digests: frozenset[bytes]
    """48 bytes each."""
    minimum_guest_svn: int
    until: int | None
    """The last unix second of the image's grace period. ``None`` if it has no end."""
    roles: Roles = None


@dataclass(frozen=True, slots=True)
class TcbGrace:
    """A lower minimum that is accepted until the end of the second ``until`` (unix time)."""

    product: Product
    minimum: Mapping[str, int]
    until: int


@dataclass(frozen=True, slots=True)
class SnpReferenceValues:
    """Checked reference values for SEV-SNP, read by :meth:`parse`."""

    roots: frozenset[str]
    """AMD roots, as SHA-256 of SubjectPublicKeyInfo in hex."""
    development_roots: frozenset[str]
    images: tuple[SnpImage, ...]
    minimum_tcb: Mapping[Product, Mapping[str, int]]
    tcb_grace: tuple[TcbGrace, ...]
    vmpl: frozenset[int]
    platform_required: int
    """The bits that PLATFORM_INFO must have."""
    platform_allowed: int
    """The bits that PLATFORM_INFO can have. They include the required bits."""
    require_revocation: bool
    max_revocation_age: int
    """Seconds since the last update of a CRL."""
    required_mitigations: Mapping[Product, int] = field(default_factory=dict)
    """The bits that both mitigation vectors must have. They mean different fixes on each product."""
    required_policy: int = 0
    """The bits that the guest policy must have."""

    @property
    def pinned_roots(self) -> frozenset[str]:
        return self.roots | self.development_roots

    @property
    def trusts_development(self) -> bool:
        """Whether a development root is trusted, so that evidence not made by hardware can be accepted."""
        return bool(self.development_roots)

    @classmethod
    def parse(cls, value: object) -> SnpReferenceValues:
        """Read the section from parsed JSON. Raises :class:`MalformedError` that names the wrong or missing member."""
        fields = Fields(value, _WHAT)
        lists, development = pinned_roots(fields, _WHAT, "AMD", roots=AMD_ROOTS)
        images = tuple(_image(each) for each in fields.list("images", min_items=1, max_items=_MAX_IMAGES))
        minimum = _minimums(fields.object("minimum_tcb"))
        grace = tuple(_grace(each) for each in fields.list("tcb_grace", max_items=_MAX_GRACE))
        vmpl = _vmpl(fields)
        platform = fields.object("platform_info")
        required, allowed = (_bits(platform, name, PLATFORM_INFO) for name in ("required", "allowed"))
        platform.done()
        mitigations = _mitigations(fields.object("required_mitigations")) if "required_mitigations" in fields else {}
        policy = _policy(fields) if "required_policy" in fields else 0
        revocation = one_of(fields, _WHAT, "revocation", "required", "when-given")
        max_revocation_age = fields.integer("max_revocation_age", 60, _MAX_CRL_AGE)
        fields.done()
        unique(_WHAT, "images", [each.name for each in images])
        without = {AMD_ROOTS[root] for root in lists["roots"]} - {str(product) for product in minimum}
        if without:
            raise bad(
                _WHAT, "minimum_tcb", "a minimum for the product of each root", f"none for {', '.join(sorted(without))}"
            )
        for each in grace:
            floor = minimum.get(each.product)
            if floor is None or any(level > floor[name] for name, level in each.minimum.items()):
                raise bad(_WHAT, "tcb_grace", "levels that are not above the product's minimum", each.product)
        return cls(
            roots=lists["roots"],
            development_roots=development,
            images=images,
            minimum_tcb=minimum,
            tcb_grace=grace,
            vmpl=vmpl,
            platform_required=required,
            platform_allowed=allowed | required,
            require_revocation=revocation == "required",
            max_revocation_age=max_revocation_age,
            required_mitigations=mitigations,
            required_policy=policy,
        )


def _image(value: object) -> SnpImage:
    what = f"{_WHAT}.images"
    fields = Fields(value, what)
    image = SnpImage(
        name=fields.text("name", max_length=128),
        measurement=fields.hex("measurement", _MEASUREMENT_BYTES),
        host_data=hex_values(fields, what, "host_data", 32, minimum=1, maximum=_MAX_VALUES),
        id_key_digests=hex_values(fields, what, "id_key_digests", 48, minimum=1, maximum=_MAX_VALUES),
        author_key_digests=hex_values(fields, what, "author_key_digests", 48, minimum=1, maximum=_MAX_VALUES),
        minimum_guest_svn=fields.integer("minimum_guest_svn", 0, 0xFFFFFFFF),
        until=until(fields),
        roles=read_roles(fields, what),
    )
    fields.done()
    if not any(image.measurement):
        raise bad(what, "measurement", "a value that is not all zeros", "zeros")
    return image


def _levels(fields: Fields, product: Product) -> Mapping[str, int]:
    levels = {name: fields.integer(name, 0, 255) for name in product.layout}
    fields.done()
    return MappingProxyType(levels)


def _minimums(fields: Fields) -> Mapping[Product, Mapping[str, int]]:
    minimum = {
        product: _levels(fields.object(product.value), product) for product in Product if product.value in fields
    }
    fields.done()
    if not minimum:
        raise bad(_WHAT, "minimum_tcb", f"a minimum for one of {', '.join(Product)}", "none")
    return MappingProxyType(minimum)


def _grace(value: object) -> TcbGrace:
    fields = Fields(value, f"{_WHAT}.tcb_grace")
    name = one_of(fields, f"{_WHAT}.tcb_grace", "product", *Product)
    grace = TcbGrace(Product(name), _levels(fields.object("minimum"), Product(name)), fields.integer("until", 1))
    fields.done()
    return grace


def _vmpl(fields: Fields) -> frozenset[int]:
    levels = fields.list("vmpl", min_items=1, max_items=4)
    allowed = [each for each in levels if isinstance(each, int) and not isinstance(each, bool) and 0 <= each <= 3]
    if len(set(allowed)) != len(levels):
        raise bad(_WHAT, "vmpl", "distinct levels among 0, 1, 2, 3", levels)
    return frozenset(allowed)


def _mitigations(fields: Fields) -> Mapping[Product, int]:
    required = {product: _bits(fields, product.value, {}) for product in Product if product.value in fields}
    fields.done()
    return MappingProxyType(required)


def _policy(fields: Fields) -> int:
    required = _bits(fields, "required_policy", GUEST_POLICY)
    if impossible := required & ~_REQUIRABLE_POLICY:
        expected = f"bits among {describe(_REQUIRABLE_POLICY, GUEST_POLICY)}"
        raise bad(_WHAT, "required_policy", expected, describe(impossible, GUEST_POLICY))
    return required


def _bits(fields: Fields, name: str, names: Mapping[str, int]) -> int:
    """The mask of a list of bits. Each is one of ``names`` or a number, which also serves bits that AMD adds later."""
    masks = []
    for bit in fields.list(name, max_items=64):
        if type(bit) is int and 0 <= bit < 64:
            masks.append(1 << bit)
        elif isinstance(bit, str) and bit in names:
            masks.append(names[bit])
        else:
            raise bad(_WHAT, name, f"bits among {', '.join([*names, '0 … 63'])}", ascii(bit)[:200])
    unique(_WHAT, name, [describe(mask, names) for mask in masks])
    return sum(masks)
