"""One round of ``keyquorum collateral refresh``: fetches the files that are due, and signs the bundles that changed.

A file is replaced only by a verified answer that is valid now and not older than the file, unless the operator has
chosen another set of Intel's TCB data. After any failure, the old file stays.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from cryptography.x509 import ocsp
from google.protobuf.message import DecodeError

from keyquorum.addons.collateral.folder import STANDARD, CollateralFolder
from keyquorum.addons.collateral.vendors import Vendors
from keyquorum.addons.collateral.web import Web
from keyquorum_core.attestation.evidence import EvidenceItem
from keyquorum_core.attestation.formats.collateral_files import NAME, ValidityPeriod, kind_of, reading, span_of
from keyquorum_core.attestation.nvidia.endorsing import device_chains, ocsp_names, rim_names
from keyquorum_core.attestation.sev_snp.endorsing import amd_names
from keyquorum_core.attestation.tdx.endorsing import intel_names
from keyquorum_core.collateral.bundle import CUSTODIANS, Signers, audience_of, open_bundle, sign_bundle
from keyquorum_core.collateral.endorsing import vendor_of
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.encoding.names import check
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_protos.v1.collateral_pb2 import CollateralNeeds
from keyquorum_runtime.disk.atomic import replace_file
from keyquorum_runtime.disk.files import read_bytes

_DAY: Final = 86400
_LASTING: Final = ("amd-key", "amd-chain", "nvidia-rim")
_LISTS_EVERY: Final = 6 * 3600
_SKEW: Final = 300


def _due(span: ValidityPeriod, fetched_at: float, now: int) -> bool:
    if span.kind in _LASTING:
        return span.expires_at - now < 30 * _DAY
    return not 0 <= now - fetched_at < min(_LISTS_EVERY, (span.expires_at - fetched_at) / 3)


def _can_refuse(name: str, data: bytes) -> bool:
    """Whether custodians need the file."""
    if kind_of(name) == "nvidia-ocsp":
        return ocsp.load_der_ocsp_response(data).certificate_status is ocsp.OCSPCertStatus.REVOKED
    return kind_of(name) not in _LASTING


class RefreshRound:
    """After :meth:`run`, ``files`` has the needed files that exist, and ``problems`` the errors by file or worker."""

    def __init__(
        self, folder: CollateralFolder, web: Web, signer: Identity, by: Signers, *, force: bool = False
    ) -> None:
        self._folder, self._clock, self._signer, self._by, self._force = folder, web.clock, signer, by, force
        self._vendors = Vendors(web, folder.development_roots, folder.intel_tcb)
        self.files: dict[str, bytes] = {}
        self.fetched: list[str] = []
        self.workers: list[str] = []
        self.problems: dict[str, str] = {}

    def run(self) -> None:
        """Raises :class:`KeyquorumError` only if no bundle can be signed. One bad worker does not stop the others."""
        self._signed(CUSTODIANS, {}, 1)
        gather = {"amd": self._amd, "intel": self._intel, "nvidia": self._nvidia}
        for path in sorted(self._folder.workers.glob("*.needs")):
            self.workers.append(path.stem)
            with self._noting(audience_of(path.stem)):
                names: list[str] = []
                for each in CollateralNeeds.FromString(read_bytes(path, "a worker's needs", 1 << 20)).items[:4]:
                    if vendor := vendor_of(each.type):
                        item = EvidenceItem(each.type, each.evidence, tuple(each.endorsements))
                        names += gather[vendor](item)
                self._bundle(audience_of(path.stem), {name: self.files[name] for name in names if name in self.files})
        # A revoked machine must not escape by reporting other hardware, or because the coordinator hides it.
        self._known_amd_lists()
        needed = {name: data for name, data in self.files.items() if _can_refuse(name, data)}
        unasked = self._unasked_lists()
        self._bundle(CUSTODIANS, unasked | needed)
        used = self.files.keys() | unasked.keys()
        for path in self._folder.files.iterdir():
            if NAME.fullmatch(path.name) and path.name not in used and self._age(path) > 60 * _DAY:
                path.unlink()

    def _known_amd_lists(self) -> None:
        """Keeps each list of AMD fresh that a worker has ever needed. There are two for each product."""
        for path in sorted(self._folder.files.glob("amd-crl.*.v[cl]ek")):
            with self._noting(path.name):
                if chain := self._file(path.name.replace("amd-crl", "amd-chain"), self._vendors.amd_chain):
                    self._file(path.name, partial(self._vendors.amd_crl, chain))

    def _unasked_lists(self) -> dict[str, bytes]:
        """The stored files for custodians that no worker needs in this round.

        NVIDIA's revocations stay for good. Intel's files stay until they expire: a host must then show newer ones.
        They do not come from the last bundle, which cannot be opened once its appointment has ended.
        """
        found = {}
        for path in self._folder.files.iterdir():
            if path.name in self.files:
                continue
            with suppress(KeyquorumError):
                data = read_bytes(path, path.name)
                span = span_of(path.name, data)
                if (span.kind == "nvidia-ocsp" or self._clock() <= span.expires_at) and _can_refuse(path.name, data):
                    found[path.name] = data
        return found

    def _age(self, path: Path) -> float:
        return self._clock() - path.stat().st_mtime

    @contextmanager
    def _noting(self, subject: str) -> Iterator[None]:
        try:
            yield
        except (KeyquorumError, DecodeError) as error:
            self.problems[subject] = str(error)

    def _file(self, name: str, fetch: Callable[[str], bytes]) -> bytes:
        """The newest version of a file, or empty bytes. The vendor is asked at most once in a round."""
        check(NAME, name, "name of a collateral file")
        if name in self.files or name in self.problems:
            return self.files.get(name, b"")
        path, old = self._folder.files / name, None
        with suppress(KeyquorumError):
            data = read_bytes(path, name)
            old, self.files[name] = span_of(name, data), data
        chosen = self._intel_choice(name)
        if old is None or self._force or chosen or _due(old, path.stat().st_mtime, int(self._clock())):
            with self._noting(name), reading("the vendor's answer"):
                data = fetch(name)
                new, now = span_of(name, data), int(self._clock())
                if not new.issued_at - _SKEW <= now <= new.expires_at:
                    raise RefusedError(
                        Reason.STALE, "the answer has expired or is not valid yet, by this machine's clock"
                    )
                # Intel signs each set at its own times, so dates compare only files of the same set.
                if old is not None and not chosen and new.issued_at < old.issued_at:
                    raise RefusedError(Reason.ROLLBACK, "the answer is older than the stored file")
                replace_file(path, data)
                os.utime(path, (now, now))
                if chosen:
                    replace_file(self._folder.choices / name, chosen.encode())
                self.files[name] = data
                self.fetched.append(name)
        return self.files.get(name, b"")

    def _intel_choice(self, name: str) -> str:
        """The setting ``intel_tcb``, if the stored file was fetched with another one. Otherwise empty."""
        if kind_of(name) not in ("intel-tcb", "intel-qe"):
            return ""
        path, wanted = self._folder.choices / name, str(self._folder.intel_tcb)
        before = read_bytes(path, name).decode(errors="replace") if path.exists() else STANDARD
        return "" if wanted == before else wanted

    def _amd(self, item: EvidenceItem) -> list[str]:
        guesses = sorted(amd_names(item), key=lambda names: not (self._folder.files / names[1]).exists())
        for names in guesses:
            if chain := self._file(names[0], self._vendors.amd_chain):
                keys = [self._file(name, partial(self._vendors.amd_key, chain)) for name in names[1:-1]]
                if len(guesses) == 1 or any(keys):
                    self._file(names[-1], partial(self._vendors.amd_crl, chain))
                    for wrong in guesses[: guesses.index(names)]:
                        self.problems.pop(wrong[1], None)
                    return names
        return []

    def _intel(self, item: EvidenceItem) -> list[str]:
        names = intel_names(item)
        *_, pck_list = (self._file(name, self._vendors.intel) for name in names[:-1])
        if pck_list:
            self._file(names[-1], partial(self._vendors.intel_root_crl, pck_list))
        return names

    def _nvidia(self, item: EvidenceItem) -> list[str]:
        chains = list(map(self._vendors.device, device_chains(item)))
        names = rim_names(item)
        chains += [
            self._vendors.rim(rim).chain for name in names if (rim := self._file(name, self._vendors.nvidia_rim))
        ]
        for chain in chains:
            for name in ocsp_names(each.x509 for each in chain):
                self._file(name, partial(self._vendors.nvidia_ocsp, chain))
                names.append(name)
        return names

    def _signed(self, audience: str, files: Mapping[str, bytes], version: int) -> bytes:
        now = int(self._clock())
        envelope = sign_bundle(audience, files, self._folder.appointment, self._signer, version=version, now=now)
        open_bundle(envelope, self._by, now)
        return envelope

    def _bundle(self, audience: str, files: Mapping[str, bytes]) -> None:
        """Signs a bundle, unless an equal one was signed today. Versions are times, so no counter can be lost."""
        path, version = self._folder.bundles / f"{audience.replace(':', '.')}.json", int(self._clock())
        with suppress(KeyquorumError):
            old = open_bundle(read_bytes(path, "a bundle"), self._by, version)
            same_signer = old.appointment == peek_bulletin(self._folder.appointment).digest
            if same_signer and old.files == files and version - old.rank[1] < _DAY:
                return
            version = max(version, old.rank[1] + 1)
        replace_file(path, self._signed(audience, files, version))
