"""The client's methods for sealing keys and grants."""

from __future__ import annotations

import asyncio
import os
import secrets
from collections.abc import Mapping, Sequence
from pathlib import Path

from keyquorum._operator_methods import ClusterClient
from keyquorum.arguments import Time, unix_time, words, wrong
from keyquorum.data.sealed import opening
from keyquorum.data.sealed.grants import GrantRecord, find_data, resolve
from keyquorum.jobs.folder import read_folder
from keyquorum_core.datasets.grant import Grant, GrantRevocation, code_digest
from keyquorum_core.datasets.sealing_key import SealingKey
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.job.bundle_names import check_name
from keyquorum_protos.v1 import sealing_pb2
from keyquorum_protos.v1.custodian_pb2 import RevokeGrantRequest

__all__ = ["SealingClient"]


class SealingClient(ClusterClient):
    """A base class of :class:`keyquorum.aio.AsyncClient`."""

    async def key_export(self, key_id: str) -> SealingKey:
        """Return the verified sealing key of the newest epoch. Its ``encoded`` bytes are the ``.kqpub`` file.

        Raises ``NO_QUORUM`` unless a deciding set has signed it, and ``UNSUPPORTED`` if the committee is too large.
        """
        return await opening.fetch_sealing_key(self, key_id, (await self.key(key_id)).epoch)

    async def grant_create(
        self,
        data: str,
        *,
        to: str,
        until: Time,
        entrypoint_sha256: str | None = None,
        regions: str | Sequence[str] | None = None,
        outputs: Mapping[str, int] | None = None,
    ) -> GrantRecord:
        """Let jobs of the owner ``to`` open your pushed data set. ``data`` is its name or digest.

        ``entrypoint_sha256`` (:meth:`grant_digest`) allows only one job folder. ``outputs`` names the only files that
        a job may return, each with its largest size in bytes. Without both, ``to`` can copy the data.
        """
        for name, value in {"entrypoint_sha256": entrypoint_sha256, "regions": regions, "outputs": outputs}.items():
            if value is not None and not value:
                raise wrong(name, "a value that is not empty; leave it out for no limit", value)
        owner, header = await self._keys("owner"), await find_data(self, data)
        header.description.require_owner(owner.identity.public)
        now = int(self._clock())
        grant = Grant(
            data_sha256=header.digest,
            to=to,
            issued_at=now,
            not_after=unix_time(until, "until", now),
            nonce=secrets.token_hex(16),
            entrypoint_sha256=entrypoint_sha256 or "",
            regions=tuple(sorted(set(words(regions, "regions") or ()))),
            outputs=dict(outputs or {}),
        )
        if grant.not_after <= now:
            raise wrong("until", "a time in the future", until)
        for name in grant.outputs:
            check_name(name)
        connection = self._connection("owner")
        await connection.unary(
            connection.sealing.AddGrant, sealing_pb2.AddGrantRequest(grant=grant.sign(owner.identity))
        )
        return GrantRecord(grant, owner.name, header.description.name, "active")

    async def grant_digest(self, folder: str | os.PathLike[str], *, data: str | None = None) -> str:
        """Return the ``entrypoint_sha256`` of a job's folder. It covers the command, all files and all options.

        If ``[data]`` in job.toml has several entries, ``data`` is the one that the grant is for.
        """
        found = await asyncio.to_thread(read_folder, Path(folder))
        names = list(found.settings.data)
        data = names[0] if data is None and len(names) == 1 else data
        if data is None or data not in names:
            raise wrong("data", f"an entry of [data] in job.toml, which has: {', '.join(names) or 'none'}", data)
        if found.settings.secrets:
            raise wrong("folder", "a job without [secrets], which could change what reviewed code does", folder)
        granted = "0" * 64
        settings = await resolve(self, found.settings, {data: granted})
        return code_digest(settings.entrypoint, await asyncio.to_thread(found.subjects), settings.options, granted)

    async def grants(self) -> tuple[GrantRecord, ...]:
        """Return the grants from you and to you, the newest first, as the coordinator reports them."""
        connection, found, after = self._connection("owner"), [], ""
        while True:
            page = await connection.unary(connection.sealing.ListGrants, sealing_pb2.ListGrantsRequest(after=after))
            for each in page.grants:
                grant = Grant.peek(each.grant)
                state = "revoked" if each.revoked else "active" if self._clock() < grant.not_after else "ended"
                found.append(GrantRecord(grant, each.owner, each.name, state))
            if not page.grants or found[-1].id <= after:
                return tuple(sorted(found, key=lambda each: -each.grant.issued_at))
            after = found[-1].id

    async def grant_revoke(self, grant_id: str) -> None:
        """Revoke a grant permanently. Jobs that use it stop when their lease is not renewed.

        Raises :class:`UnavailableError` (``NO_QUORUM``) unless every custodian signed a receipt. Then call it again.
        """
        owner, connection = await self._keys("owner"), self._connection("owner")
        revocation = GrantRevocation(self.profile.cluster, owner.name, grant_id)
        request = RevokeGrantRequest(revocation=revocation.sign(owner.identity))
        self._require_receipts(revocation, await connection.unary(connection.sealing.RevokeGrant, request))

    def _require_receipts(self, revocation: GrantRevocation, answer: sealing_pb2.RevokeGrantResponse) -> None:
        missing = {
            each.id: answer.problems.get(each.id, "no valid receipt")
            for each in self.profile.roster.custodians
            if not revocation.is_receipt(answer.receipts.get(each.id, b""), each.identity)
        }
        if missing:
            raise UnavailableError(
                Reason.NO_QUORUM,
                f"the revocation is not complete: {', '.join(missing)} did not confirm it",
                next_step="Revoke it again when they answer. Until then, a hostile coordinator may use it.",
                details=missing,
            )
