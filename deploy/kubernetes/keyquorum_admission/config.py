"""Reads admission.toml: the confidential runtime classes, nodes and images, and the worker that is added to pods.

Unknown members are refused, so that a misspelt rule is not ignored. Paths are relative to the file's folder.
docs/reference/configuration.md shows a complete file.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NoReturn

from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import MalformedError, Reason, StateError, UnavailableError

PINNED: Final = re.compile(r"[a-z0-9][A-Za-z0-9._:/-]{0,254}@(sha256:[0-9a-f]{64})", re.ASCII)
"""An image with a digest, which is the group."""
DIGEST: Final = re.compile(r"sha256:[0-9a-f]{64}", re.ASCII)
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


@dataclass(frozen=True, slots=True)
class ListenConfig:
    """The webhook's address and TLS files. Paths are absolute. The files are checked every ``reload_seconds``."""

    host: str
    port: int
    certificate: Path
    key: Path
    reload_seconds: int
    grace_seconds: int


@dataclass(frozen=True, slots=True)
class WorkerSettings:
    """The worker's container. ``memory`` is the size of its folder in memory, as a canonical Kubernetes quantity.

    ``devices`` has the path of the guest's attestation device, by runtime class. With ``nodes``, workers get the
    device for the private network of a job on several machines. With ``stream``, they get /dev/fuse.
    """

    image: str
    digests: frozenset[str]
    config_map: str
    tls_secret: str
    memory: str
    run_as_user: int
    limits: dict[str, str]
    requests: dict[str, str]
    devices: dict[str, str]
    namespaces: bool
    nodes: bool = False
    stream: bool = False


@dataclass(frozen=True, slots=True)
class AdmissionSettings:
    """The rules for pods.

    Pods without a runtime class get the first of ``runtime_classes``. ``other_digests`` are the allowed images of a
    service's own containers; None allows any digest. ``runtime_annotations`` are the annotations for the container
    runtime that pods may have.
    """

    runtime_classes: tuple[str, ...]
    node_selector: dict[str, str]
    other_digests: frozenset[str] | None
    key_names: tuple[re.Pattern[str], ...]
    runtime_annotations: frozenset[str]
    worker: WorkerSettings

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
    fields = parse_toml(data, "admission.toml")
    host, port = _address(fields.text("listen", max_length=300))
    listen = ListenConfig(
        host=host,
        port=port,
        certificate=base / fields.text("tls_certificate", max_length=4096),
        key=base / fields.text("tls_key", max_length=4096),
        reload_seconds=fields.integer("reload_seconds", 1, 3600) if "reload_seconds" in fields else 10,
        grace_seconds=fields.integer("grace_seconds", 1, 600) if "grace_seconds" in fields else 10,
    )
    classes = _names(fields, "runtime_classes", 64)
    selector = _map(fields.object("node_selector"), "node_selector", _LABEL_VALUE, minimum=1)
    patterns = fields.texts("key_names", max_items=64) if "key_names" in fields else _KEY_NAMES
    annotations = fields.texts("runtime_annotations", max_items=64) if "runtime_annotations" in fields else ()
    others = _other_digests(fields)
    worker = _worker(fields.object("worker"), classes)
    fields.done()
    return listen, AdmissionSettings(
        runtime_classes=classes,
        node_selector=selector,
        other_digests=others,
        key_names=tuple(_pattern(each) for each in patterns),
        runtime_annotations=frozenset(annotations),
        worker=worker,
    )


def _worker(fields: Fields, classes: tuple[str, ...]) -> WorkerSettings:
    image = fields.text("image", max_length=400)
    pinned = PINNED.fullmatch(image)
    if pinned is None:
        _fail("worker.image", "an image with a digest: name@sha256:…", image)
    digests = _digests(fields.texts("digests", max_items=64, min_items=1), "worker.digests")
    if pinned[1] not in digests:
        _fail("worker.image", "a digest from worker.digests", pinned[1])
    memory = fields.text("memory", max_length=16)
    size = _MEMORY.fullmatch(memory)
    if size is None or (size[2] != "Ti" and int(size[1]) % 1024 == 0):
        _fail("worker.memory", "a size such as 512Mi or 4Gi, in the largest unit that divides it", memory)
    user = fields.integer("run_as_user", 0, 2**31 - 1)
    worker = WorkerSettings(
        image=image,
        digests=digests,
        config_map=_name(fields.text("config_map"), "worker.config_map"),
        tls_secret=_name(fields.text("tls_secret"), "worker.tls_secret"),
        memory=memory,
        run_as_user=user,
        limits=_map(fields.object("limits"), "worker.limits", _QUANTITY, minimum=1),
        requests=_map(fields.object("requests"), "worker.requests", _QUANTITY) if "requests" in fields else {},
        devices=_devices(fields, classes, user),
        namespaces=fields.boolean("namespaces") if "namespaces" in fields else False,
        nodes=fields.boolean("nodes") if "nodes" in fields else False,
        stream=fields.boolean("stream") if "stream" in fields else False,
    )
    fields.done()
    if worker.nodes and not worker.namespaces:
        raise MalformedError(Reason.MALFORMED, "worker.nodes needs namespaces", expected="worker.namespaces = true")
    if worker.stream and not worker.namespaces:
        raise MalformedError(Reason.MALFORMED, "worker.stream needs namespaces", expected="worker.namespaces = true")
    return worker


def _devices(fields: Fields, classes: tuple[str, ...], user: int) -> dict[str, str]:
    """``[worker.devices]``. The default is for root only, because Kata's guest lets nobody else open the devices."""
    if "devices" in fields:
        found = _map(fields.object("devices"), "worker.devices", _DEVICE)
        for name in found.keys() - set(classes):
            _fail("worker.devices", "names from runtime_classes", name)
        return found
    found = {}
    for name in classes:
        words = name.split("-")
        for word, device in _KATA_DEVICES.items():
            if user == 0 and words[0] == "kata" and word in words:
                found[name] = device
    return found


def _other_digests(fields: Fields) -> frozenset[str] | None:
    """``other_images = "pinned"`` or a list of digests."""
    value = fields.raw("other_images")
    if value == "pinned":
        return None
    if not isinstance(value, list) or len(value) > 4096:
        _fail("other_images", '"pinned" or a list of digests', type(value).__name__)
    return _digests(tuple(str(each) for each in value), "other_images")


def _digests(values: tuple[str, ...], what: str) -> frozenset[str]:
    for value in values:
        if not DIGEST.fullmatch(value):
            _fail(what, "digests: sha256: and 64 lower-case hex digits", value)
    return frozenset(values)


def _names(fields: Fields, name: str, maximum: int) -> tuple[str, ...]:
    values = fields.texts(name, max_items=maximum, min_items=1)
    return tuple(_name(value, name) for value in values)


def _name(value: str, what: str) -> str:
    if not _NAME.fullmatch(value):
        _fail(what, "the name of a Kubernetes object", value)
    return value


def _map(fields: Fields, what: str, values: re.Pattern[str], minimum: int = 0) -> dict[str, str]:
    found = {}
    for name in fields.names():
        if not _LABEL.fullmatch(name):
            _fail(what, "names such as example.com/name", name)
        value = fields.text(name, allow_empty=True)
        if not values.fullmatch(value):
            _fail(f"{what}.{name}", "a valid Kubernetes value", value)
        found[name] = value
    if len(found) < minimum:
        _fail(what, f"at least {minimum} entry", "none")
    return found


def _pattern(text: str) -> re.Pattern[str]:
    try:
        return re.compile(text, re.IGNORECASE | re.ASCII)
    except (re.error, RecursionError, OverflowError):
        _fail("key_names", "regular expressions", text)


def _address(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    if not _ADDRESS.fullmatch(text) or int(port) > 65535:
        _fail("listen", "host:port", text)
    return host.strip("[]"), int(port)


def _fail(name: str, expected: str, actual: str) -> NoReturn:
    raise MalformedError(
        Reason.MALFORMED, f"admission.toml: bad field {name!r}", expected=expected, actual=actual[:100] or "nothing"
    )
