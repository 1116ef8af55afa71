"""Reads admission.toml: the confidential runtime classes, nodes and images, and the worker that is added to pods.

Unknown members are refused, so that a misspelt rule is not ignored. Paths are relative to the file's folder.
docs/reference/configuration.md shows a complete file.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Final, NoReturn

from keyquorum_core.encoding.names import refuse_patterns
from keyquorum_core.encoding.setting_fields import (
    BOOLEAN,
    TABLE,
    TEXT,
    TEXTS,
    Setting,
    SettingsTable,
    either,
    integer,
    path,
    read_table,
    section,
    take_values,
    text,
    texts,
)
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import MalformedError, Reason, StateError, UnavailableError

PINNED: Final = re.compile(r"[a-z0-9][A-Za-z0-9._:/-]{0,254}@(sha256:[0-9a-f]{64})", re.ASCII)
"""An image with a digest, which is the group."""
DIGEST: Final = re.compile(r"sha256:[0-9a-f]{64}", re.ASCII)
_FILE: Final = "admission.toml"
_MAX_CONFIG: Final = 256 << 10
_NAME: Final = re.compile(r"[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?", re.ASCII)
_LABEL: Final = re.compile(r"([a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?/)?[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?")
_LABEL_VALUE: Final = re.compile(r"([A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?)?", re.ASCII)
_QUANTITY: Final = re.compile(r"[1-9][0-9]{0,8}(m|Ki|Mi|Gi|Ti|k|M|G|T)?", re.ASCII)
_MEMORY: Final = re.compile(r"([1-9][0-9]{0,5})(Mi|Gi|Ti)", re.ASCII)
_ADDRESS: Final = re.compile(r"(?:\[[0-9a-fA-F:]{2,45}\]|[A-Za-z0-9.-]{1,253}):[0-9]{1,5}", re.ASCII)
_DEVICE: Final = re.compile(r"/dev/[a-z][a-z0-9_-]{0,63}", re.ASCII)
_KATA_DEVICES: Final = {"snp": "/dev/sev-guest", "tdx": "/dev/tdx_guest"}
"""By a word in the name of a runtime class of Kata Containers."""
_KEY_NAMES: Final = (
    r"(^|_)(SESSION|JOB|DATA|ENCRYPTION|DECRYPTION|MASTER|PRIVATE|SECRET|WRAPPING|ROOT|BUNDLE|RESULT|AES)_?KEY(_|$)",
    r"(^|_)(KEK|DEK|SEED|PASSPHRASE|PASSWORD)(_|$)",
    r"^(KEYQUORUM_)?KEY(_(B64|BASE64|HEX))?$",
)


def _fail(name: str, expected: str, actual: str) -> NoReturn:
    raise MalformedError(
        Reason.MALFORMED, f"{_FILE}: bad field {name!r}", expected=expected, actual=actual[:100] or "nothing"
    )


def _dotted(fields: Fields, name: str) -> str:
    """The setting's name with that of its table, such as ``worker.image``."""
    return f"{fields.what}.{name}".removeprefix(f"{_FILE}.")


def _address(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    if not _ADDRESS.fullmatch(address) or int(port) > 65535:
        _fail("listen", "host:port", address)
    return host.strip("[]"), int(port)


def _name(value: str, what: str) -> str:
    if not _NAME.fullmatch(value):
        _fail(what, "the name of a Kubernetes object", value)
    return value


def _runtime_classes(classes: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(_name(name, "runtime_classes") for name in classes)


def _annotations(names: tuple[str, ...]) -> frozenset[str]:
    refuse_patterns(names, "runtime_annotations")
    return frozenset(names)


def _digests(values: tuple[str, ...], what: str) -> frozenset[str]:
    for value in values:
        if not DIGEST.fullmatch(value):
            _fail(what, "digests: sha256: and 64 lower-case hex digits", value)
    return frozenset(values)


def _other_digests(fields: Fields, name: str) -> frozenset[str] | None:
    """None stands for ``"pinned"``, which allows any digest."""
    value = fields.raw(name)
    if value == "pinned":
        return None
    if not isinstance(value, list) or len(value) > 4096:
        _fail(name, '"pinned" or a list of digests', type(value).__name__)
    return _digests(tuple(map(str, value)), name)


def _memory(memory: str) -> str:
    size = _MEMORY.fullmatch(memory)
    if size is None or (size[2] != "Ti" and int(size[1]) % 1024 == 0):
        _fail("worker.memory", "a size such as 512Mi or 4Gi, in the largest unit that divides it", memory)
    return memory


def _pattern(expression: str) -> re.Pattern[str]:
    try:
        return re.compile(expression, re.IGNORECASE | re.ASCII)
    except (re.error, RecursionError, OverflowError):
        _fail("key_names", "regular expressions", expression)


def _labelled(values: re.Pattern[str], minimum: int = 0) -> Setting:
    """A table whose names are Kubernetes labels, and whose values match a pattern."""

    def read(fields: Fields, key: str) -> dict[str, str]:
        given, what = fields.object(key), _dotted(fields, key)
        entries = {}
        for name in given.names():
            if not _LABEL.fullmatch(name):
                _fail(what, "names such as example.com/name", name)
            entries[name] = given.text(name, allow_empty=True)
            if not values.fullmatch(entries[name]):
                _fail(f"{what}.{name}", "a valid Kubernetes value", entries[name])
        if len(entries) < minimum:
            _fail(what, f"at least {minimum} entry", "none")
        return entries

    return TABLE.read_by(read)


_OBJECT_NAME: Final = TEXT.read_by(lambda fields, name: _name(fields.text(name), _dotted(fields, name)))


class ListenAddress(SettingsTable):
    """The setting that becomes the host and the port of :class:`ListenConfig`."""

    listen: Annotated[tuple[str, int], text(300).then(_address)]
    """host:port for the API server's reviews."""


@dataclass(frozen=True, slots=True)
class ListenConfig:
    """The webhook's address and TLS files. Paths are absolute."""

    host: str
    port: int
    certificate: Annotated[Path, path().named("tls_certificate")]
    """The webhook's identity."""
    key: Annotated[Path, path().named("tls_key")]
    """The webhook's identity."""
    reload_seconds: Annotated[int, integer(1, 3600)] = 10
    """How often those two are checked for changes."""
    grace_seconds: Annotated[int, integer(1, 600)] = 10
    """How long running reviews may take at shutdown."""


@dataclass(frozen=True, slots=True)
class WorkerSettings:
    """The worker's container."""

    image: Annotated[str, text(400)]
    """Its image, with a digest."""
    digests: Annotated[frozenset[str], texts(64, min_items=1).then(lambda listed: _digests(listed, "worker.digests"))]
    """The accepted digests: that one, and those that still run."""
    config_map: Annotated[str, _OBJECT_NAME]
    """The name of its configuration."""
    tls_secret: Annotated[str, _OBJECT_NAME]
    """The name of its TLS files."""
    memory: Annotated[str, text(16).then(_memory)]
    """The size of the scratch folder, such as ``4Gi``, in the largest unit that divides it."""
    run_as_user: Annotated[int, integer(0, 2**31 - 1)]
    """Its user."""
    limits: Annotated[dict[str, str], _labelled(_QUANTITY, minimum=1)]
    """Its resource limits."""
    requests: Annotated[dict[str, str], _labelled(_QUANTITY)] = field(default_factory=dict)
    """Its resource requests."""
    devices: Annotated[dict[str, str], _labelled(_DEVICE)] = field(default_factory=dict)
    """The attestation device, by runtime class, such as ``kata-qemu-snp = "/dev/sev-guest"``. Default: that of Kata, if
    the worker is root."""
    namespaces: Annotated[bool, BOOLEAN] = False
    """``true`` for jobs with images: no seccomp or AppArmor profile."""
    nodes: Annotated[bool, BOOLEAN] = False
    """``true`` for jobs on several machines: the worker gets ``/dev/net/tun``. Needs ``namespaces``."""
    stream: Annotated[bool, BOOLEAN] = False
    """``true`` for jobs that [read data sets while they arrive](../guides/owner/data.md#stream-a-data-set): the worker
    gets ``/dev/fuse``. Needs ``namespaces``."""


@dataclass(frozen=True, slots=True)
class AdmissionSettings:
    """The rules for pods."""

    runtime_classes: Annotated[tuple[str, ...], texts(64, min_items=1).then(_runtime_classes)]
    """The confidential runtime classes. Pods that name none get the first."""
    node_selector: Annotated[dict[str, str], _labelled(_LABEL_VALUE, minimum=1)]
    """The labels of confidential nodes."""
    other_digests: Annotated[frozenset[str] | None, either(TEXT, TEXTS).read_by(_other_digests).named("other_images")]
    """``"pinned"``, or the digests that a service's own containers may run."""
    key_names: Annotated[tuple[re.Pattern[str], ...], texts(64).if_absent(_KEY_NAMES)]
    """Regular expressions for variables that hold keys, such as ``_SESSION_KEY$``. Default: built-in ones."""
    runtime_annotations: Annotated[frozenset[str], texts(64).then(_annotations).if_absent(frozenset())]
    """The runtime's annotations that pods may set, such as ``io.katacontainers.config.hypervisor.cc_init_data``."""
    worker: Annotated[WorkerSettings, section(WorkerSettings)]
    """The container that is added to pods."""

    def names_a_key(self, variable: str) -> bool:
        """Whether an environment variable seems to contain a key, by its name. Very long names count as such."""
        return len(variable) > 1024 or any(pattern.search(variable) for pattern in self.key_names)


def read_file(path: Path, what: str, max_bytes: int) -> bytes:
    """Reads a file. Raises ``NOT_FOUND``, ``TOO_LARGE`` or ``STORAGE``."""
    try:
        with path.open("rb") as file:
            data = file.read(max_bytes + 1)
    except FileNotFoundError:
        raise StateError(Reason.NOT_FOUND, f"{what} does not exist", expected=str(path)) from None
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"{what} cannot be read", actual=f"{error.strerror}: {path}") from None
    if len(data) > max_bytes:
        raise MalformedError(Reason.TOO_LARGE, f"{what} is too large", expected=f"at most {max_bytes} bytes")
    return data


def load_config(path: Path) -> tuple[ListenConfig, AdmissionSettings]:
    """Reads admission.toml. Raises the errors of :func:`read_file` and :func:`parse_config`."""
    return parse_config(read_file(path, "the configuration", _MAX_CONFIG), path.absolute().parent)


def parse_config(data: bytes, base: Path) -> tuple[ListenConfig, AdmissionSettings]:
    """Parses admission.toml. Raises :class:`MalformedError`, which names the wrong member."""
    fields = parse_toml(data, _FILE)
    host, port = take_values(ListenAddress, fields)["listen"]
    listen = ListenConfig(host, port, **take_values(ListenConfig, fields, base))
    values = take_values(AdmissionSettings, fields)
    fields.done()
    values["key_names"] = tuple(map(_pattern, values["key_names"]))
    values["worker"] = _worker(values["worker"], values["runtime_classes"])
    return listen, AdmissionSettings(**values)


def _worker(fields: Fields, classes: tuple[str, ...]) -> WorkerSettings:
    has_devices = "devices" in fields
    worker = read_table(WorkerSettings, fields)
    pinned = PINNED.fullmatch(worker.image)
    if pinned is None:
        _fail("worker.image", "an image with a digest: name@sha256:…", worker.image)
    if pinned[1] not in worker.digests:
        _fail("worker.image", "a digest from worker.digests", pinned[1])
    for name in worker.devices.keys() - set(classes):
        _fail("worker.devices", "names from runtime_classes", name)
    if worker.nodes and not worker.namespaces:
        raise MalformedError(Reason.MALFORMED, "worker.nodes needs namespaces", expected="worker.namespaces = true")
    if worker.stream and not worker.namespaces:
        raise MalformedError(Reason.MALFORMED, "worker.stream needs namespaces", expected="worker.namespaces = true")
    # Kata's guest lets only root open the devices.
    return worker if has_devices or worker.run_as_user != 0 else replace(worker, devices=_kata_devices(classes))


def _kata_devices(classes: tuple[str, ...]) -> dict[str, str]:
    devices = {}
    for name in classes:
        words = name.split("-")
        for word, device in _KATA_DEVICES.items():
            if words[0] == "kata" and word in words:
                devices[name] = device
    return devices
