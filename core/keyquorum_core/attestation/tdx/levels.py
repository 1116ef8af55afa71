"""Finds the TCB levels of a genuine quote in Intel's collateral (Intel PCS API v4, "Get TDX TCB Info").

``dcap-qvl`` does this for all other quotes. It returns no result for a TD without SEPT_VE_DISABLE, although it has
verified everything else by then. This module reads only data whose signatures the library has verified.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import lru_cache
from typing import Any

import dcap_qvl  # type: ignore[import-untyped, unused-ignore]
from cryptography import x509

from keyquorum_core.attestation.formats.x509_guard import x509_guard
from keyquorum_core.errors import MalformedError, Reason, RefusedError

Level = Mapping[str, Any]

_BEST_FIRST = (
    "UpToDate",
    "SWHardeningNeeded",
    "ConfigurationNeeded",
    "ConfigurationAndSWHardeningNeeded",
    "OutOfDate",
    "OutOfDateConfigurationNeeded",
)


@dataclass(frozen=True, slots=True)
class Levels:
    """The members of :class:`~keyquorum_core.attestation.tdx.verify.VerifiedTdxQuote` with the same names."""

    tcb_status: str
    current_tcb_status: str
    qe_status: str
    advisory_ids: tuple[str, ...]
    tcb_evaluation_data_number: int
    ppid: bytes
    fmspc: bytes
    not_before: int
    not_after: int


@lru_cache(maxsize=128)
def find_levels(collateral: Any, pck_chain: bytes, launch_svn: bytes, current_svn: bytes, qe_svn: int) -> Levels:
    """The levels of a platform in the library's ``collateral``. ``current_svn`` is empty for a TD 1.0 body.

    Raises :class:`RefusedError` ``TCB`` if no level matches, or if a status is revoked or unknown.
    """
    with x509_guard(lambda error: MalformedError(Reason.MALFORMED, "the collateral cannot be read", actual=error)):
        info, identity = json.loads(collateral.tcb_info), json.loads(collateral.qe_identity)
        pck = dcap_qvl.parse_pck_extension_from_pem(pck_chain)
        qe = _by_svn(identity["tcbLevels"], qe_svn, "quoting enclave")
        launch = _platform(info, pck, launch_svn)
        current = _platform(info, pck, current_svn) if current_svn else []
        periods = [
            (datetime.fromisoformat(each["issueDate"]), datetime.fromisoformat(each["nextUpdate"]))
            for each in (info, identity)
        ]
        chains = (
            collateral.tcb_info_issuer_chain + collateral.qe_identity_issuer_chain + collateral.pck_crl_issuer_chain
        )
        certificates = x509.load_pem_x509_certificates(pck_chain + chains.encode())
        periods += [(each.not_valid_before_utc, each.not_valid_after_utc) for each in certificates]
        lists = map(x509.load_der_x509_crl, (collateral.root_ca_crl, collateral.pck_crl))
        periods += [(each.last_update_utc, each.next_update_utc or each.last_update_utc) for each in lists]
    return Levels(
        tcb_status=_status([*launch, qe]),
        current_tcb_status=_status(current) if current else "",
        qe_status=_status([qe]),
        advisory_ids=tuple(sorted({name for each in (*launch, *current, qe) for name in each.get("advisoryIDs", ())})),
        tcb_evaluation_data_number=min(each["tcbEvaluationDataNumber"] for each in (info, identity)),
        ppid=bytes(pck.ppid),
        fmspc=bytes(pck.fmspc),
        not_before=int(max(start for start, _ in periods).timestamp()),
        not_after=int(min(end for _, end in periods).timestamp()),
    )


def _platform(info: Mapping[str, Any], pck: Any, svn: bytes) -> list[Level]:
    """The highest level that the platform reaches, and the level of its TDX module if that has its own."""
    module_svn, module_version = svn[:2]
    modules = info.get("tdxModuleIdentities") if module_version else None
    skipped = 2 if modules else 0  # the module's own levels cover these components

    def needed(level: Level) -> list[int]:
        tcb = level["tcb"]
        sgx, tdx = ([each["svn"] for each in tcb.get(f"{name}tcbcomponents", ())] for name in ("sgx", "tdx"))
        return [*sgx, tcb["pcesvn"], *tdx[skipped:]]

    own = [*pck.cpu_svn, pck.pce_svn, *svn[skipped:]]
    reached = [each for each in info["tcbLevels"] if all(a >= b for a, b in zip(own, needed(each), strict=True))]
    if not reached:
        raise _refused("a level for the platform", "none")
    found = [max(reached, key=needed)]
    if modules:
        name = f"TDX_{module_version:02X}"
        levels = [level for each in modules if each["id"].upper() == name for level in each["tcbLevels"]]
        found.append(_by_svn(levels, module_svn, "TDX module"))
    return found


def _by_svn(levels: Iterable[Level], svn: int, what: str) -> Level:
    reached = [each for each in levels if svn >= each["tcb"]["isvsvn"]]
    if not reached:
        raise _refused(f"a level for the {what}", f"none for SVN {svn}")
    return max(reached, key=lambda each: each["tcb"]["isvsvn"])


def _status(levels: Sequence[Level]) -> str:
    """The worst status. A needed configuration stays visible if another part is out of date."""
    statuses = {str(each["tcbStatus"]) for each in levels}
    if others := statuses.difference(_BEST_FIRST):
        raise _refused("a known status that is not revoked", min(others))
    worst = max(statuses, key=_BEST_FIRST.index)
    if worst == "OutOfDate" and any("Configuration" in each for each in statuses):
        return "OutOfDateConfigurationNeeded"
    return worst


def _refused(expected: str, actual: str) -> RefusedError:
    return RefusedError(
        Reason.TCB,
        "the quote is genuine, but its TCB is not acceptable",
        expected=expected,
        actual=actual,
        details={"verified": "true"},
    )
