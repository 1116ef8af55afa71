"""Keeps the newest key set of each fetcher that the operators have appointed for an issuer of workloads' tokens."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.workloads import ISSUERS, Issuer, IssuerKeys
from keyquorum_custodian.decide.views import Sources
from keyquorum_custodian.trust.bulletins import replace_file
from keyquorum_runtime.disk.files import read_bytes

__all__ = ["KeptIssuerKeys"]


class KeptIssuerKeys:
    """One file in ``folder`` for each issuer and fetcher, because two count while the operators replace a fetcher.

    Keeping a set gives it no authority: each release checks the appointment again. The coordinator brings a lost or
    damaged file back, so backups have none.
    """

    def __init__(self, folder: Path, sources: Sources, clock: Callable[[], float]) -> None:
        self._folder = folder
        self._sources = sources
        self._clock = clock
        self._kept: dict[tuple[str, str], IssuerKeys] = {}
        for path in folder.glob("*.json"):
            with suppress(KeyquorumError):
                key_set = self._open(read_bytes(path, "an issuer's key set", IssuerKeys.MAX_ENVELOPE))
                self._kept[key_set.issuer, key_set.fetcher.fingerprint] = key_set

    def of(self, issuer: Issuer) -> IssuerKeys | None:
        return self._kept.get((issuer.name, issuer.fetcher))

    def take(self, envelope: bytes) -> None:
        """Raises :class:`MalformedError`, ``SIGNATURE…``, ``TOKEN``, ``EXPIRED``, ``ROLLBACK`` and ``STORAGE``."""
        key_set = self._open(envelope)
        fetcher = key_set.fetcher.fingerprint
        kept = self._kept.get((key_set.issuer, fetcher))
        if key_set == kept:
            return
        self._appointed(key_set.issuer, fetcher).require_appointed(key_set)
        key_set.require_in_date(int(self._clock()))
        key_set.require_not_before(kept)
        replace_file(self._folder / f"{key_set.issuer}.{fetcher}.json", envelope)
        self._kept[key_set.issuer, fetcher] = key_set

    def _open(self, envelope: bytes) -> IssuerKeys:
        return IssuerKeys.open(envelope, self._sources.log.cluster_id)

    def _appointed(self, name: str, fetcher: str) -> Issuer:
        """The newest entry with this fetcher in any view. Without one, the coordinator could fill the disk."""
        for view in reversed(self._sources.views(ISSUERS).all):
            listed = view.last(ISSUERS)
            issuer = None if listed is None else listed.value.by_name.get(name)
            if issuer is not None and issuer.fetcher == fetcher:
                return issuer
        raise RefusedError(Reason.TOKEN, f"this custodian knows no appointment of this fetcher for issuer {name}")
