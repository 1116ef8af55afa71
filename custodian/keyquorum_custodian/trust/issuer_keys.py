"""Keeps the newest key set of each fetcher that the operators have appointed for an issuer of workloads' tokens."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.workloads import ISSUERS, Issuer, IssuerKeys
from keyquorum_custodian.decide.views import Sources
from keyquorum_custodian.trust.bulletins import replace_file
from keyquorum_runtime.disk.files import read_bytes

_MAX_FORGOTTEN: Final = 4096


class RetainedIssuerKeys:
    """One file in ``folder`` for each issuer and fetcher, because two count while the operators replace a fetcher.

    Keeping a set gives it no authority: each release checks the appointment again. The coordinator brings a lost or
    damaged file back, so backups have none.

    A key that one set has and the next one lacks is *forgotten*, and a file beside the set lists its id. A later set
    cannot bring it back as a retired key, because another machine of the fetcher may not know that it was stolen.
    """

    def __init__(self, folder: Path, sources: Sources, clock: Callable[[], float]) -> None:
        self._folder = folder
        self._sources = sources
        self._clock = clock
        self._kept: dict[tuple[str, str], IssuerKeys] = {}
        self._usable: dict[tuple[str, str], IssuerKeys | None] = {}
        for path in folder.glob("*.json"):
            with suppress(KeyquorumError):
                key_set = self._open(read_bytes(path, "an issuer's key set", IssuerKeys.MAX_ENVELOPE))
                self._keep(key_set, self._forgotten(path))

    def of(self, issuer: Issuer) -> IssuerKeys | None:
        """The newest set, without its forgotten keys."""
        return self._usable.get((issuer.name, issuer.fetcher))

    def key_ids(self, issuer: str, fetcher: str) -> tuple[str, ...]:
        """The sorted ids of the keys that :meth:`of` returns."""
        key_set = self._usable.get((issuer, fetcher))
        return () if key_set is None else tuple(sorted({key.id for key in key_set.keys}))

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
        path = self._folder / f"{key_set.issuer}.{fetcher}.json"
        forgotten = self._forgotten(path)
        if dropped := set(self.key_ids(key_set.issuer, fetcher)) - {key.id for key in key_set.keys} - set(forgotten):
            forgotten = [*forgotten, *sorted(dropped)][-_MAX_FORGOTTEN:]
            replace_file(path.with_suffix(".forgotten"), "\n".join(forgotten).encode())
        replace_file(path, envelope)
        self._keep(key_set, forgotten)

    def _keep(self, key_set: IssuerKeys, forgotten: list[str]) -> None:
        keys = tuple(key for key in key_set.keys if not (key.retired_at and key.id in forgotten))
        self._kept[key_set.issuer, key_set.fetcher.fingerprint] = key_set
        self._usable[key_set.issuer, key_set.fetcher.fingerprint] = replace(key_set, keys=keys) if keys else None

    @staticmethod
    def _forgotten(key_set_file: Path) -> list[str]:
        """The ids of the forgotten keys, the oldest first."""
        path = key_set_file.with_suffix(".forgotten")
        return read_bytes(path, "the forgotten keys").decode("ascii", "replace").split() if path.exists() else []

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
