"""Refuses the settings of a worker.toml that the image cannot serve, so that they do not fail only at the boot.

Each function takes settings that the worker has parsed, and raises :class:`MalformedError`.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from keyquorum_core.attestation.evidence import NVIDIA_GPU, SERVICE_TOKENS
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_gpu_worker.config import CONFIG_NAME
from keyquorum_gpu_worker.evidence.tdx import Tdx
from keyquorum_gpu_worker.evidence.tpm2 import Tpm2
from keyquorum_gpu_worker.evidence.tsm import TsmReports
from keyquorum_gpu_worker.guest.volume import ENDORSEMENTS
from keyquorum_gpu_worker.sandbox.own_root import inside

_AZURE = ("az-snp-vtpm", "az-tdx-vtpm")
_PROCESSORS = ("sev-snp", "tdx", *_AZURE)
_SECTIONS = (*_PROCESSORS, "tpm2", NVIDIA_GPU, SERVICE_TOKENS, "nodes")
_MISSING_FOR_SECTION = {
    "development": "it has no imitated chip",
    "nitro": "it is not the image of an enclave",
    "nitro-tpm": "it lacks AWS's program for attestation",
}
_MISSING_FOR_MEMBER = {
    "nscq": "it has no software for NVSwitch",
    "program": "it runs only its own programs",
    "quoting_port": "its kernel gets quotes from the hypervisor",
    "runtime_log": "nothing in it extends RTMR3",
}
_TPM = {"tcti": ("device:/dev/tpmrm0", "device:/dev/tpm0", "device"), "event_log": (str(Tpm2.EVENT_LOG),)}
_REPORTS = {"report_dir": (str(TsmReports.DEFAULT_ROOT),)}
_INTERFACES: Mapping[str, Mapping[str, tuple[str, ...]]] = {
    "sev-snp": {**_REPORTS, "device": ("/dev/sev-guest",)},
    "tdx": {**_REPORTS, "device": ("/dev/tdx_guest",), "event_log": (str(Tdx.EVENT_LOG),)},
    **dict.fromkeys(("tpm2", *_AZURE), _TPM),
}
"""The values that exist in the guest, for members that name an interface of the kernel."""
_ON_THE_VOLUME = ("endorsements", "collateral", "api_key_file")
_WRITABLE = ("/dev/shm", "/run", "/tmp")  # noqa: S108 - the guest's own
_CHOOSE = f"In {CONFIG_NAME}, use one of [{'], ['.join(_PROCESSORS)}], or [tpm2]."


def check_settings(settings: Mapping[str, Any]) -> None:
    """Refuse what no variant of the image can serve."""
    _check_sections(settings)
    for section, name, value in _members(settings):
        _check_member(section, name, value)
    if "scratch" in settings and posixpath.normpath(settings["scratch"]) not in _WRITABLE:
        raise _unserved("`scratch`", "it has no such folder", f"{_remove('scratch')} For a disk, use --scratch-disk.")
    if not inside(posixpath.normpath(posixpath.join("/run/worker", settings.get("cache", ""))), _WRITABLE):
        raise _unserved("`cache`", "it cannot write there", f"{_remove('cache')} For a disk, use --scratch-disk.")


def check_image(settings: Mapping[str, Any], *, nvidia_driver: bool, acpi_programs: bool) -> None:
    """Refuse what this variant of the image cannot serve."""
    if NVIDIA_GPU in settings and not nvidia_driver:
        advice = "Run `make guest-nvidia`, and bind with --image build/guest-nvidia."
        raise _unserved(f"[{NVIDIA_GPU}]", "this image has no NVIDIA driver", advice)
    if acpi_programs:
        return
    advice = "Bind without --no-acpi-programs."
    for section in _AZURE:
        if section in settings:
            raise _unserved(f"[{section}]", "without ACPI's programs, Linux finds none of Azure's devices", advice)
    if "event_log" in settings.get("tdx", ()):
        raise _unserved("`event_log` in [tdx]", "without ACPI's programs, Linux does not show this log", advice)


def check_volume(settings: Mapping[str, Any], worker: Path, *, enrol: bool) -> None:
    """Refuse a volume from the folder ``worker`` that would lack what the settings need. It has no empty folders."""
    if enrol and "tpm2" not in settings:
        raise _unserved("--enrol", f"{CONFIG_NAME} has no [tpm2]", "Leave out --enrol.")
    for _, name, value in _members(settings):
        if name in _ON_THE_VOLUME and not any(path.is_file() for path in (worker / value, *worker.glob(f"{value}/*"))):
            raise _not_found(value, f"Put the files there, or remove `{name}` from {CONFIG_NAME}.")


def _check_sections(settings: Mapping[str, Any]) -> None:
    for section, members in settings.items():
        if isinstance(members, dict) and section not in _SECTIONS:
            raise _unserved(f"[{section}]", _MISSING_FOR_SECTION.get(section, "it lacks the software"), _CHOOSE)
    processors = [section for section in _PROCESSORS if section in settings]
    if len(processors) > 1:
        raise _unserved(f"[{'] with ['.join(processors)}]", "a machine gives only one of them", _CHOOSE)
    if not processors and "tpm2" not in settings:
        raise _unserved("these sections", "none of them measures the image", _CHOOSE)
    for service in settings.get(SERVICE_TOKENS, {}).get("services", ()):
        judged = ("tdx", "az-tdx-vtpm") if service["api"] == "intel" else _PROCESSORS
        if not settings.keys() & judged:
            why = f"the service {service['api']} needs [{'] or ['.join(judged)}]"
            raise _unserved(f"[{SERVICE_TOKENS}]", why, f"Remove this service from {CONFIG_NAME}.")


def _check_member(section: str, name: str, value: Any) -> None:
    member = f"`{name}` in [{section}]"
    if name in _MISSING_FOR_MEMBER:
        raise _unserved(member, _MISSING_FOR_MEMBER[name], _remove(name))
    existing = _INTERFACES.get(section, {}).get(name)
    if existing and posixpath.normpath(value) not in existing:
        raise _unserved(member, f"it has no {value}", f'In {CONFIG_NAME}, set {name} = "{existing[0]}".')
    if name in ("url", "metadata") and urlsplit(value).hostname in ("localhost", "127.0.0.1", "::1"):
        raise _unserved(member, "no such service runs inside it", f"In {CONFIG_NAME}, give the service's own URL.")
    if name in _ON_THE_VOLUME and (Path(value).parts[:1] != (ENDORSEMENTS,) or ".." in Path(value).parts):
        advice = f"Move it into the folder {ENDORSEMENTS}, which the host can read, and change `{name}`"
        raise _not_found(value, f"{advice} in {CONFIG_NAME}.")


def _members(settings: Mapping[str, Any]) -> Iterator[tuple[str, str, Any]]:
    """Section, name and value of each member of a section or of an attestation service."""
    for section, members in settings.items():
        if isinstance(members, dict):
            for table in members["services"] if section == SERVICE_TOKENS else [members]:
                yield from ((section, name, value) for name, value in table.items())


def _remove(name: str) -> str:
    return f"Remove `{name}` from {CONFIG_NAME}."


def _not_found(path: str, next_step: str) -> MalformedError:
    return MalformedError(Reason.MALFORMED, f"the guest would not find {path}", next_step=next_step)


def _unserved(what: str, why: str, next_step: str) -> MalformedError:
    return MalformedError(Reason.UNSUPPORTED, f"the guest cannot serve {what}: {why}", next_step=next_step)
