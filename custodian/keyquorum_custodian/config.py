"""The configuration file custodian.toml: the custodian's name, its addresses, the keys it trusts, and its limits.

Unknown members are refused, so that a misspelt limit is not ignored. Paths are relative to the file's folder.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from keyquorum_core.encoding import names
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.ledger.log_trust import DECISION_AGE
from keyquorum_core.quorum import Custodian
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.listeners.ports import parse_address

if TYPE_CHECKING:
    from keyquorum_core.attestation.services import AttestationService
    from keyquorum_core.operators.roster import Roster

REQUESTS = "requests"
"""A folder in the custodian's folder. It is in backups, because a board forgets the requests of former members."""
CONFIG_NAME = "custodian.toml"
_RELEASES_IF_UNSET = 1000
"""An upgrade must not raise the limit of a file that relies on the default of earlier releases."""
_MAX_CONNECT_TO = 16
AUTOMATIC = ("generate", "rotate", "repair", "retire")
"""The routine ceremonies that ``auto_approve`` may name. All others always wait for this custodian's admin."""


@dataclass(frozen=True, slots=True)
class CustodianConfig:
    """The members of custodian.toml. Durations are in seconds.

    - ``listen``: empty for a custodian without an open port.
    - ``connect_to``: the coordinators' addresses, to which such a custodian connects.
    - ``metrics_listen``, ``witness_listen``: empty if the custodian does not serve them.
    - ``policy_signers``: a file with the same format as ``operators``. It names the operators whose signatures count on
      this custodian's policies and lists.
    - ``bulletin_threshold``: how many operators must sign a bulletin, if the roster asks for fewer.
    - ``auto_approve``: the ceremonies that do not need this admin's approval.
    - ``max_cosignature_age``: how long a quorum's cosignatures vouch for the ledger.
    - ``max_decision_age``: how long the cosignatures of a deciding set, or of enough independent witnesses, show that
      the ledger has no other history.
    - ``waiting_period``: how long a transfer of an owner's name, or a release of epochs, waits in public.
    - ``pkcs11_module``: the absolute path of the library for the token that seals the keystore; empty without a token.
    - ``attestation_services``: the services whose tokens a worker needs in addition to its evidence.
    """

    directory: Path
    id: str
    jurisdiction: str
    cluster: str
    listen: str
    admin_listen: str
    metrics_listen: str
    witness_listen: str = ""
    roster: str = "roster.json"
    operators: str = "operators.json"
    owners: str = "owners"
    bulletins: str = "bulletins"
    policy_signers: str = "operators.json"
    rosters: str = "rosters"
    bulletin_threshold: int = 1
    auto_approve: tuple[str, ...] = AUTOMATIC
    releases_per_owner_per_hour: int = 1_000_000
    max_cosignature_age: int = 600
    max_decision_age: int = DECISION_AGE
    shutdown_grace: int = 10
    pkcs11_module: str = ""
    attestation_services: tuple[AttestationService, ...] = ()
    waiting_period: int = 7 * 86400
    connect_to: tuple[str, ...] = ()

    def path(self, name: str) -> Path:
        """The path of a file in the custodian's folder."""
        return self.directory / name

    @property
    def keystore(self) -> Path:
        return self.directory / "keystore.db"

    @property
    def collateral(self) -> Path:
        return self.path(self.bulletins) / "collateral.json"

    def require_operators(self, roster: Roster) -> None:
        """Raises :class:`RefusedError` (``ROSTER``) if too few operators could sign a bulletin."""
        if self.bulletin_threshold > len(roster.operators):
            raise RefusedError(
                Reason.ROSTER,
                "bulletin_threshold is larger than the number of operators in the roster",
                expected=f"at most {len(roster.operators)}",
                actual=self.bulletin_threshold,
                next_step=f"Lower it in {CONFIG_NAME}, or ask the operators for a roster with more of them.",
            )


def check_names(custodian_id: str, jurisdiction: str, cluster: str) -> None:
    """Raises :class:`MalformedError` unless certificates and rosters accept all three names."""
    Custodian(custodian_id, jurisdiction)
    names.check(names.CLUSTER, cluster, "cluster name")


def check_module(path: str) -> str:
    """Returns ``path`` if it is empty or can be written to custodian.toml as the path of a library. Raises
    :class:`MalformedError` otherwise."""
    if path and (not Path(path).is_absolute() or not path.isprintable() or set(path) & set('"\\')):
        raise MalformedError(
            Reason.MALFORMED,
            f"{CONFIG_NAME}: pkcs11_module is not a valid path",
            expected="an absolute path without quotes or backslashes, such as /usr/lib/softhsm/libsofthsm2.so",
            actual=ascii(path[:200]),
        )
    return path


def check_connect_to(addresses: Sequence[str]) -> tuple[str, ...]:
    """Returns the coordinators' addresses, each once. Raises :class:`MalformedError`."""
    if len(addresses) > _MAX_CONNECT_TO:
        raise MalformedError(Reason.MALFORMED, "connect_to is too long", expected=f"{_MAX_CONNECT_TO} addresses")
    for address in addresses:
        parse_address(address, "an entry of connect_to")
    return tuple(dict.fromkeys(addresses))


def load_config(directory: Path) -> CustodianConfig:
    """Read ``directory``/custodian.toml. Raises ``NOT_FOUND`` or :class:`MalformedError`."""
    return parse_config(read_bytes(directory / CONFIG_NAME, "the custodian's configuration", 64 << 10), directory)


def parse_config(data: bytes, directory: Path) -> CustodianConfig:
    """Parse the contents of ``directory``/custodian.toml. Raises :class:`MalformedError`."""
    fields = parse_toml(data, CONFIG_NAME)
    texts = {name: fields.text(name, max_length=64) for name in ("id", "jurisdiction", "cluster")}
    check_names(texts["id"], texts["jurisdiction"], texts["cluster"])
    for name in ("listen", "admin_listen", "metrics_listen"):
        texts[name] = fields.text(name, max_length=300, allow_empty=name != "admin_listen")
    if "witness_listen" in fields:
        texts["witness_listen"] = fields.text("witness_listen", max_length=300, allow_empty=True)
    for name in ("listen", "admin_listen", "metrics_listen", "witness_listen"):
        if texts.get(name):
            parse_address(texts[name], f"{CONFIG_NAME}: {name}")
    for name in ("roster", "operators", "owners", "bulletins", "policy_signers", "rosters"):
        if name in fields:
            texts[name] = fields.text(name, max_length=4096)
    if "pkcs11_module" in fields:
        texts["pkcs11_module"] = check_module(fields.text("pkcs11_module", max_length=4096, allow_empty=True))
    limits = {"releases_per_owner_per_hour": _RELEASES_IF_UNSET}
    for name, low, high in (
        ("bulletin_threshold", 1, 64),
        ("releases_per_owner_per_hour", 1, 10**9),
        ("max_cosignature_age", 30, 86400),
        ("max_decision_age", 60, 30 * 86400),
        ("waiting_period", 1, 366 * 86400),
        ("shutdown_grace", 0, 600),
    ):
        if name in fields:
            limits[name] = fields.integer(name, low, high)
    automatic: tuple[str, ...] = AUTOMATIC
    if "auto_approve" in fields:
        automatic = fields.texts("auto_approve", max_items=len(AUTOMATIC), max_length=16)
        if not set(automatic) <= set(AUTOMATIC) or len(set(automatic)) != len(automatic):
            raise MalformedError(
                Reason.MALFORMED,
                f"{CONFIG_NAME}: auto_approve has a duplicate, or an entry that is not a routine ceremony",
                expected=f"any of {', '.join(AUTOMATIC)}, each at most once",
                actual=", ".join(automatic),
            )
    services = _services(fields) if "attestation_services" in fields else ()
    coordinators = (
        fields.texts("connect_to", max_items=_MAX_CONNECT_TO, max_length=300) if "connect_to" in fields else ()
    )
    fields.done()
    more = {"auto_approve": automatic, "attestation_services": services, "connect_to": check_connect_to(coordinators)}
    return CustodianConfig(directory, **texts, **limits, **more)  # type: ignore[arg-type]


def _services(fields: Fields) -> tuple[AttestationService, ...]:
    from keyquorum_core.attestation.services import MAX_SERVICES, AttestationService

    return tuple(map(AttestationService.parse, fields.list("attestation_services", max_items=MAX_SERVICES)))


def render_config(config: CustodianConfig) -> str:
    """The text of custodian.toml for this configuration."""
    connect_to = f"connect_to = {json.dumps(config.connect_to)}\n" if config.connect_to else ""
    return (
        "# A keyquorum custodian. Every setting is described in docs/reference/configuration.md.\n"
        f"id = {_toml(config.id)}\n"
        f"jurisdiction = {_toml(config.jurisdiction)}\n"
        f"cluster = {_toml(config.cluster)}\n"
        f"listen = {_toml(config.listen)}\n{connect_to}"
        f"admin_listen = {_toml(config.admin_listen)}\n"
        f"metrics_listen = {_toml(config.metrics_listen)}\n"
        f"witness_listen = {_toml(config.witness_listen)}\n"
        f"roster = {_toml(config.roster)}\n"
        f"operators = {_toml(config.operators)}\n"
        f"owners = {_toml(config.owners)}\n"
        f"bulletins = {_toml(config.bulletins)}\n"
        f"policy_signers = {_toml(config.policy_signers)}\n"
        f"rosters = {_toml(config.rosters)}\n"
        f"bulletin_threshold = {config.bulletin_threshold}\n"
        f"auto_approve = [{', '.join(json.dumps(kind) for kind in config.auto_approve)}]\n"
        f"releases_per_owner_per_hour = {config.releases_per_owner_per_hour}\n"
        f"max_cosignature_age = {config.max_cosignature_age}\n"
        f"max_decision_age = {config.max_decision_age}\n"
        f"waiting_period = {config.waiting_period}\n"
        f"shutdown_grace = {config.shutdown_grace}\n"
        f"pkcs11_module = {_toml(check_module(config.pkcs11_module))}\n"
    ) + "".join(map(_render_service, config.attestation_services))


def _toml(value: object) -> str:
    """These values look the same in JSON and TOML. A name from a backup could otherwise add lines."""
    return json.dumps(value, ensure_ascii=False)


def _render_service(service: AttestationService) -> str:
    lines = [f"{name} = {_toml(value)}" for name, value in asdict(service).items() if name != "claims"]
    lines += [f"claims.{_toml(name)} = {_toml(value)}" for name, value in service.claims.items()]
    return "\n".join(["", "[[attestation_services]]", *lines, ""])
