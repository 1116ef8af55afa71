"""Calls the running custodian for its admin, over mutual TLS with the certificates in the custodian's folder."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc.aio

from keyquorum_core.ceremony.states import FINAL, REBUILDING, CeremonyState
from keyquorum_core.errors import KeyquorumError, UnavailableError
from keyquorum_core.times import duration, iso
from keyquorum_custodian.config import load_config
from keyquorum_custodian.enrolment import ADMIN_CERTIFICATE, ADMIN_KEY, TLS_CERTIFICATE
from keyquorum_custodian.operator.reachability import reach_of, show_reach
from keyquorum_custodian.tls_files import certificates
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_protos.v1 import custodian_pb2_grpc as rpc
from keyquorum_protos.v1 import renewal_pb2 as renewal
from keyquorum_protos.v1 import renewal_pb2_grpc as renewal_rpc
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.rpc.errors import from_rpc_error
from keyquorum_runtime.tls import connections as tls
from keyquorum_runtime.tls.expiry import expired_peer, expiry_of


@asynccontextmanager
async def admin_channel(directory: Path, address: str = "") -> AsyncIterator[tuple[grpc.aio.Channel, str]]:
    """Open a channel to the admin listener of the running custodian of ``directory``. Also returns the custodian's name
    for error messages. ``address`` is the listener's, if the custodian runs on another machine."""
    config = load_config(directory)
    address = address or config.admin_listen
    identity = tls.TlsIdentity(
        read_bytes(config.path(ADMIN_CERTIFICATE), "the operator's certificate", 64 << 10),
        read_bytes(config.path(ADMIN_KEY), "the operator's TLS key", 64 << 10),
    )
    roots = certificates(config, TLS_CERTIFICATE, "the custodian's TLS certificate")
    now = int(time.time())
    remedy = (
        f"Start the custodian, which renews it. On another machine, copy {ADMIN_CERTIFICATE} and {ADMIN_KEY} again."
    )
    expiry_of(identity.certificate, "operator", f"the TLS certificate {ADMIN_CERTIFICATE}", remedy).check(now)
    name = tls.dns_name(config.cluster, "custodian", config.id)
    try:
        async with tls.open_channel(address, identity, roots, name, direct=address == config.admin_listen) as channel:
            yield channel, f"custodian {config.id} at {address}"
    except UnavailableError as error:
        remedy = "Send next/card.json from its folder to the cluster's operators, for `keyquorum roster change --card`."
        expired = expired_peer(roots[:1], f"the TLS certificate of custodian {config.id}", remedy, now)
        raise (expired or error) from None


@asynccontextmanager
async def admin_stub(directory: Path) -> AsyncIterator[Any]:
    """Open the ``CustodianAdmin`` service of the running custodian of ``directory``. gRPC errors become typed
    errors."""
    async with admin_channel(directory) as (channel, what):
        try:
            yield rpc.CustodianAdminStub(channel)
        except grpc.aio.AioRpcError as error:
            raise from_rpc_error(error, what) from None


async def accept_bulletin(directory: Path, envelope: bytes, timeout: float = 30.0) -> dict[str, Any]:
    """Give a signed document to the running custodian of ``directory``. Raises its error, or ``UNAVAILABLE``."""
    async with admin_stub(directory) as stub:
        found = await stub.AcceptBulletin(pb.AcceptBulletinRequest(envelope=envelope), timeout=timeout)
    return {**_bulletin(found.accepted), "changes": list(found.changes)}


async def fetch_approvals(directory: Path, timeout: float = 5.0) -> list[dict[str, Any]]:
    """List the requests that wait for a decision of this custodian's admin."""
    async with admin_stub(directory) as stub:
        found = await stub.ListApprovals(pb.ListApprovalsRequest(), timeout=timeout)
    return [_approval(each) for each in found.pending]


async def prepare_renewal(
    directory: Path, *, address: str = "", again: bool = False, timeout: float = 30.0
) -> tuple[bytes, bool]:
    """Make new keys in the running custodian of ``directory``. Returns their enrolment card (a DSSE envelope), and
    False if an earlier call made them. Raises the custodian's error, or ``UNAVAILABLE``."""
    async with admin_channel(directory) as (channel, what):
        request = renewal.PrepareRenewalRequest(address=address, again=again)
        try:
            found = await renewal_rpc.RenewalsStub(channel).Prepare(request, timeout=timeout)
        except grpc.aio.AioRpcError as error:
            raise from_rpc_error(error, what) from None
    return found.card, found.made


async def decide(
    directory: Path, request_id: str, subject: str, *, approve: bool, timeout: float = 10.0
) -> dict[str, Any]:
    """Approve or reject a listed request. ``subject`` must be unchanged since it was listed. Raises ``NOT_FOUND``,
    ``APPROVAL`` or ``UNAVAILABLE``."""
    async with admin_stub(directory) as stub:
        request = pb.DecideRequest(request_id=request_id, subject=subject, approve=approve)
        found = await stub.Decide(request, timeout=timeout)
    return _approval(found.decided)


def _approval(message: Any) -> dict[str, Any]:
    return {
        "request_id": message.request_id,
        "kind": message.kind,
        "subject": message.subject,
        "asked_by": message.asked_by,
        "difference": list(message.difference),
        "requested_at": message.requested_at,
    }


def show_approval(each: dict[str, Any]) -> str:
    """Text for one request, with the changes that it would make."""
    asked = iso(each["requested_at"])
    head = f"{each['request_id']}  {each['kind']}, requested by {each['asked_by']} at {asked}"
    return "\n".join([head, *(f"  {line}" for line in each["difference"])])


async def send_secret(directory: Path, secret: str, timeout: float = 60.0) -> dict[str, Any]:
    """Give a passphrase, PIN or share to the sealed custodian of ``directory``. Returns the progress of unsealing.

    Raises ``STATE`` (it is not sealed), ``ATTEMPTS``, ``PASSPHRASE``, ``UNSEAL`` or ``UNAVAILABLE``.
    """
    async with admin_stub(directory) as stub:
        found = await stub.Unseal(pb.UnsealRequest(secret=secret), timeout=timeout)
    return {"open": found.open, **_sealing(found.sealing)}


async def send_seal(directory: Path, timeout: float = 10.0) -> None:
    """Seal the running custodian of ``directory``."""
    async with admin_stub(directory) as stub:
        await stub.Seal(pb.SealRequest(), timeout=timeout)


def _sealing(message: Any) -> dict[str, Any]:
    return {
        "shares_held": message.shares_held,
        "shares_needed": message.shares_needed,
        "forgotten_at": message.forgotten_at,
        "failed_attempts": message.failed_attempts,
        "next_attempt_at": message.next_attempt_at,
    }


async def fetch_refused_owners(directory: Path, timeout: float = 30.0) -> dict[str, str] | None:
    """Why the custodian no longer serves some owners, by name. None if it is not running and unsealed."""
    try:
        async with admin_stub(directory) as stub:
            found = await stub.Status(pb.StatusRequest(owners=True), timeout=timeout)
    except KeyquorumError:
        return None
    return dict(found.refused_owners) if found.owners_checked else None


async def fetch_status(directory: Path, timeout: float = 5.0) -> dict[str, Any]:
    """The state of the running custodian of ``directory``. Raises its error, or ``UNAVAILABLE`` if it does not
    answer."""
    async with admin_stub(directory) as stub:
        found = await stub.Status(pb.StatusRequest(), timeout=timeout)
    described = found.description
    return {
        "custodian": described.custodian,
        "jurisdiction": described.jurisdiction,
        "cluster": described.cluster,
        "version": described.version,
        "sealed": described.sealed,
        "scheme": described.scheme,
        "sealing": _sealing(found.sealing) if described.sealed else None,
        "roster_version": described.roster_version,
        "roster_digest": described.roster_digest,
        "trusts_development_hardware": described.trusts_development_hardware,
        "started_at": found.started_at,
        "reach": reach_of(found),
        "now": described.now,
        "ledger_size": described.ledger_size,
        "ledger_witnessed_at": described.ledger_witnessed_at,
        "ledger_alarms": described.ledger_alarms,
        "ledger_decided_at": described.ledger_decided_at,
        "ledger_vouchers": {each.name: each.until for each in described.ledger_vouchers},
        "max_decision_age": described.max_decision_age,
        "restored": described.restored,
        "waits_for": described.waits_for,
        "unheard": list(described.unheard),
        "releases": found.releases,
        "refusals": found.refusals,
        "warnings": list(found.warnings),
        "keys": [
            {
                "key_id": key.key_id,
                "epoch": key.epoch,
                "state": key.state,
                "seeds": key.seeds,
                "certificate_digest": key.certificate_digest,
                "created_at": key.created_at,
                "retired_at": key.retired_at,
            }
            for key in described.keys
        ],
        "ceremonies": [
            {
                "ceremony_id": each.ceremony_id,
                "kind": each.kind,
                "key_id": each.key_id,
                "epoch": each.epoch,
                "state": each.state,
                "cause": each.cause,
            }
            for each in found.ceremonies
        ],
        "pending": [_approval(each) for each in found.pending],
        "stale": [
            {"key_id": each.key_id, "epoch": each.epoch}
            for each in found.ceremonies
            if each.kind in REBUILDING
            and each.state in (CeremonyState.PENDING, CeremonyState.PROPOSED)
            and each.about_me
        ],
        "accused": [
            {"ceremony_id": each.ceremony_id, "custodian": each.custodian, "what": each.what} for each in found.accused
        ],
        "bulletins": [_bulletin(each) for each in found.bulletins],
        "quarantined": found.quarantined,
        "leases": [
            {
                "job_id": each.job_id,
                "recipient_sha256": each.recipient_sha256,
                "key_id": each.key_id,
                "epoch": each.epoch,
                "granted_at": each.granted_at,
                "until": each.until,
                "renewals": each.renewals,
                "revoked": each.revoked,
            }
            for each in found.leases
        ],
    }


def _bulletin(state: Any) -> dict[str, Any]:
    return {
        "kind": state.kind,
        "version": state.version,
        "digest": state.digest,
        "issued_at": state.issued_at,
        "expires_at": state.expires_at,
        "signers": list(state.signers),
        "problem": state.problem,
    }


def show_status(found: dict[str, Any]) -> str:
    """Text for the result of :func:`fetch_status`."""
    started = iso(found["started_at"])
    lines = [f"WARNING: {warning}" for warning in found["warnings"]]
    lines += [
        f"custodian {found['custodian']} ({found['jurisdiction']}) of {found['cluster']}, version {found['version']}",
        f"  running since  {started}",
        f"  roster         version {found['roster_version']}, {found['roster_digest']}",
        *show_reach(found.get("reach"), found["now"]),
    ]
    if found["sealed"]:
        return "\n".join([*lines, *_show_sealing(found)])
    lines += [
        f"  unlocked by    {found['scheme']}",
        f"  releases       {found['releases']} made, {found['refusals']} refused since the start",
        f"  ledger         {found['ledger_size']} entries, {_vouched(found)}",
    ]
    lines += [
        f"  key            {key['key_id']} epoch {key['epoch']}: {key['state']}, {key['seeds']} seeds,"
        f" certificate {key['certificate_digest'][:16]}"
        for key in found["keys"]
    ] or ["  keys           none"]
    lines += [
        f"  ceremony       {each['ceremony_id']} to {each['kind']} {each['key_id']} epoch {each['epoch']}:"
        f" {each['state']}{' (' + each['cause'] + ')' if each['cause'] else ''}"
        for each in found["ceremonies"]
        if each["state"] not in FINAL
    ]
    lines += [
        f"  STALE          this custodian lacks {each['key_id']} epoch {each['epoch']}; it is being repaired"
        for each in found["stale"]
    ]
    lines += [
        f"  WAITS FOR YOU  {each['kind']}: keyquorum-custodian approve {each['request_id']}"
        for each in found["pending"]
    ]
    lines += [
        f"  ACCUSED        {each['custodian']}: {each['what']} (ceremony {each['ceremony_id']})"
        for each in found["accused"]
    ]
    good = sum(not each["revoked"] for each in found["leases"])
    lines.append(f"  leases         {good} in force, {found['quarantined']} quarantined")
    lines += [f"  {show_bulletin(each)}" for each in found["bulletins"]]
    return "\n".join(lines)


def _show_sealing(found: dict[str, Any]) -> list[str]:
    state = found["sealing"]
    lines = [f"  LOCKED         unlocked by {found['scheme']}: keyquorum-custodian unlock"]
    if state["shares_needed"]:
        lines.append(f"  shares         {state['shares_held']} of {state['shares_needed']} entered")
    if state["failed_attempts"]:
        wait = max(0, state["next_attempt_at"] - found["now"])
        lines.append(f"  attempts       {state['failed_attempts']} failed; the next is possible in {duration(wait)}")
    return lines


def _vouched(found: dict[str, Any]) -> str:
    at, decided = found["ledger_witnessed_at"], found["ledger_decided_at"]
    quorum = f"cosigned by a quorum {duration(max(0, found['now'] - at))} ago" if at else "not yet cosigned by a quorum"
    return quorum + (f", by a commit quorum {duration(max(0, found['now'] - decided))} ago" if decided else "")


def show_bulletin(each: dict[str, Any]) -> str:
    """One line of text for a signed document."""
    if not each["version"]:
        return f"{each['kind']:<14} none"
    until = iso(each["expires_at"]).partition("T")[0]
    return (
        f"{each['kind']:<14} version {each['version']}, {each['digest'][:16]}, until {until}, signed by"
        f" {', '.join(each['signers'])}"
    )
