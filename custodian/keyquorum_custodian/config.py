"""The configuration file custodian.toml: the custodian's name, its addresses, the keys it trusts, and its limits.

Unknown members are refused, so that a misspelt limit is not ignored. Paths are relative to the file's folder.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, TypeAlias

from keyquorum_core.encoding import names
from keyquorum_core.encoding.setting_fields import (
    RARE,
    integer,
    path_text,
    read_table,
    tables,
    text,
    texts,
    toml_lines,
    toml_value,
)
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.ledger.log_trust import DECISION_AGE
from keyquorum_core.quorum import Custodian
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.listeners.ports import address_setting, parse_address

if TYPE_CHECKING:
    from keyquorum_core.attestation.services import AttestationService
    from keyquorum_core.operators.roster import Roster

REQUESTS = "requests"
"""A folder in the custodian's folder. It is in backups, because a board forgets the requests of former members."""
CONFIG_NAME = "custodian.toml"
_RELEASES_IF_UNSET = 1000
"""An upgrade must not raise the limit of a file that relies on the default of earlier releases."""
_MAX_CONNECT_TO = 16
_DAY = 86400
AUTOMATIC = ("generate", "rotate", "repair", "retire")
"""The routine ceremonies that ``auto_approve`` may name. All others always wait for this custodian's admin."""
_Services: TypeAlias = "tuple[AttestationService, ...]"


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


def _auto_approve(ceremonies: tuple[str, ...]) -> tuple[str, ...]:
    if not set(ceremonies) <= set(AUTOMATIC) or len(set(ceremonies)) != len(ceremonies):
        raise MalformedError(
            Reason.MALFORMED,
            f"{CONFIG_NAME}: auto_approve has a duplicate, or an entry that is not a routine ceremony",
            expected=f"any of {', '.join(AUTOMATIC)}, each at most once",
            actual=", ".join(ceremonies),
        )
    return ceremonies


def _service_class() -> type[AttestationService]:
    """Most custodians have no attestation service, and their commands start faster without its module."""
    from keyquorum_core.attestation.services import AttestationService

    return AttestationService


def _services(fields: Fields, name: str) -> _Services:
    from keyquorum_core.attestation.services import MAX_SERVICES

    return tuple(map(_service_class().parse, fields.list(name, max_items=MAX_SERVICES)))


@dataclass(frozen=True, slots=True)
class CustodianConfig:
    """The settings in custodian.toml, and the folder that has the file."""

    directory: Path
    id: Annotated[str, text(64)]
    """The custodian's name, as in the roster."""
    jurisdiction: Annotated[str, text(64)]
    """Its country code, as in the roster."""
    cluster: Annotated[str, text(64)]
    """The cluster's name, as in the roster."""
    listen: Annotated[str, address_setting(allow_empty=True)]
    """host:port for coordinators; only certificates in the roster are accepted. Empty: no port."""
    admin_listen: Annotated[str, address_setting()]
    """host:port for the custodian's admin; only ``admin-cert.pem`` is accepted. ``init`` chooses a free port on
    127.0.0.1."""
    metrics_listen: Annotated[str, address_setting(allow_empty=True)]
    """host:port for Prometheus, plain HTTP without secrets. Empty: no metrics."""
    witness_listen: Annotated[str, address_setting(allow_empty=True)] = ""
    """host:port for ``add-checkpoint`` (C2SP tlog-witness), plain HTTP; the coordinator does not need it."""
    roster: Annotated[str, path_text()] = "roster.json"
    """The signed list of the cluster's custodians."""
    operators: Annotated[str, path_text()] = "operators.json"
    """The operators whose signatures count."""
    owners: Annotated[str, path_text()] = "owners"
    """The folder of accepted owners."""
    bulletins: Annotated[str, path_text()] = "bulletins"
    """The folder of policies, reference values and other signed documents."""
    policy_signers: Annotated[str, path_text()] = "operators.json"
    """A file of the same form as ``operators``: whose signatures count on your policies and lists."""
    rosters: Annotated[str, path_text()] = "rosters"
    """A folder with rosters that this custodian missed, as ``N.json``; ``N.json`` of the new roster adds signatures of
    old operators or of custodians."""
    bulletin_threshold: Annotated[int, integer(1, 64)] = 1
    """Operators that must sign a bulletin, if more than the roster's ``operator_threshold``."""
    auto_approve: Annotated[tuple[str, ...], texts(len(AUTOMATIC), max_length=16).then(_auto_approve)] = AUTOMATIC
    """Ceremonies that need no approval by you: ``generate``, ``rotate``, ``repair``, ``retire``. Default: all four."""
    releases_per_owner_per_hour: Annotated[int, integer(1, 10**9).if_absent(_RELEASES_IF_UNSET)] = 1_000_000
    """Releases for one owner in any 3600 seconds. Each [slot](../guides/owner/secrets.md) counts as one. A new
    custodian's file has 1000000."""
    max_cosignature_age: Annotated[int, integer(30, _DAY)] = 600
    """Seconds for which a quorum's cosignatures vouch for the ledger."""
    max_decision_age: Annotated[int, integer(60, 30 * _DAY)] = DECISION_AGE
    """Seconds for which the cosignatures of a commit quorum, or of enough independent witnesses, prove that the ledger
    has no other history."""
    shutdown_grace: Annotated[int, integer(0, 600)] = 10
    """Seconds that running requests may take at shutdown."""
    pkcs11_module: Annotated[str, text(4096, allow_empty=True).then(check_module)] = ""
    """The absolute path of the library for the hardware module that seals the keystore."""
    attestation_services: Annotated[_Services, tables(_service_class).read_by(_services)] = ()
    waiting_period: Annotated[int, integer(1, 366 * _DAY)] = 7 * _DAY
    """Seconds for which a [change waits in public](../spec/changes.md#waiting-periods)."""
    connect_to: Annotated[tuple[str, ...], texts(_MAX_CONNECT_TO, max_length=300).then(check_connect_to), RARE] = ()
    """Up to 16 coordinators as host:port, to which the custodian [connects itself](../spec/tunnels.md)."""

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


def load_config(directory: Path) -> CustodianConfig:
    """Read ``directory``/custodian.toml. Raises ``NOT_FOUND`` or :class:`MalformedError`."""
    return parse_config(read_bytes(directory / CONFIG_NAME, "the custodian's configuration", 64 << 10), directory)


def parse_config(data: bytes, directory: Path) -> CustodianConfig:
    """Parse the contents of ``directory``/custodian.toml. Raises :class:`MalformedError`."""
    config = read_table(CustodianConfig, parse_toml(data, CONFIG_NAME), directory=directory)
    check_names(config.id, config.jurisdiction, config.cluster)
    return config


def render_config(config: CustodianConfig) -> str:
    """The text of custodian.toml for this configuration."""
    check_module(config.pkcs11_module)
    heading = "# A keyquorum custodian. Every setting is described in docs/reference/configuration.md.\n"
    return "".join([heading, *toml_lines(config), *map(_render_service, config.attestation_services)])


def _render_service(service: AttestationService) -> str:
    lines = [f"{name} = {toml_value(value)}" for name, value in asdict(service).items() if name != "claims"]
    lines += [f"claims.{toml_value(name)} = {toml_value(value)}" for name, value in service.claims.items()]
    return "\n".join(["", "[[attestation_services]]", *lines, ""])
