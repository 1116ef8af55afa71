"""The guest's configuration volume: one JSON object on a raw disk, up to the first zero byte.

The host writes it, and nothing measures it. It has no file system, so the kernel parses none of its contents. It only
says which machine this is and how it reaches the coordinator. Any other member is refused.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_interface

from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import MalformedError, Reason

FIRST_BYTES = b'{"address":'
"""The guest finds the volume by its start. Canonical JSON has this member first."""
SERIAL = "keyquorum"
"""A virtio disk with this serial number is the volume, however it starts."""
DHCP = "dhcp"
MAX_VOLUME = 16 << 20
SETTINGS = ("name", "coordinator", "coordinator_name", "region")
"""The members of worker.toml that differ between machines."""
FILES = {"roster": "roster.json", "tls_certificate": "tls-cert.pem", "tls_key": "tls-key.pem"}
"""The members of worker.toml whose files are on the volume, and their names in the guest."""
ENDORSEMENTS = "endorsements"
"""The folder for vendors' documents. The worker passes them on, and custodians check them against their own roots."""

_WHAT = "the configuration volume"
_WORD = re.compile(r"\w[\w./@-]*", re.ASCII)
_HOST_AND_PORT = re.compile(r"([a-zA-Z0-9.-]+|\[[0-9a-f:]+\]):[0-9]{1,5}")
_HOST_NAME = re.compile(r"[a-zA-Z0-9-]{1,63}(\.[a-zA-Z0-9-]{1,63})*")
_ENDORSEMENT = re.compile(r"([\w-]{1,64}/)?\w[\w.-]{0,127}\.\w{1,16}", re.ASCII)


@dataclass(frozen=True, slots=True)
class Volume:
    """A checked volume. ``files`` has paths in the worker's folder. Texts that are not given are empty."""

    settings: Mapping[str, str]
    files: Mapping[str, bytes] = field(repr=False)
    address: str
    """An IP address with its prefix, or :data:`DHCP`."""
    gateway: str
    dns: str
    service: str
    """The service that the agent runs. Without it, the machine runs jobs."""
    enrol: bool
    """Whether to enrol the TPM over the console first."""
    time_server: str = ""
    """The name or IP address of an NTP server."""
    show_evidence: bool = False
    """Whether to print the machine's evidence and stop, instead of taking work."""

    @classmethod
    def parse(cls, data: bytes) -> Volume:
        """Raises :class:`MalformedError`."""
        text = data.partition(b"\0")[0]  # in a cloud, the unwritten rest of a disk need not be zeros
        fields = Fields(loads(text, _WHAT, max_bytes=MAX_VOLUME, max_depth=4), _WHAT)
        files = {path: fields.base64(name, max_bytes=MAX_VOLUME) for name, path in FILES.items()}
        listed = fields.object(ENDORSEMENTS)
        for name in listed.names():
            if not _ENDORSEMENT.fullmatch(name):
                raise _bad(ENDORSEMENTS, "names such as vcek.der or gpu/driver.xml", name)
            files[f"{ENDORSEMENTS}/{name}"] = listed.base64(name, max_bytes=MAX_VOLUME)
        volume = cls(
            settings={name: _text(fields, name) for name in SETTINGS if name != "region" or name in fields},
            files=files,
            address=_address(fields, "address", lambda text: text if text == DHCP else ip_interface(text)),
            gateway=_address(fields, "gateway", ip_address) if "gateway" in fields else "",
            dns=_address(fields, "dns", ip_address) if "dns" in fields else "",
            service=_text(fields, "service") if "service" in fields else "",
            enrol="enrol" in fields and fields.boolean("enrol"),
            time_server=_address(fields, "time_server", _host) if "time_server" in fields else "",
            show_evidence="show_evidence" in fields and fields.boolean("show_evidence"),
        )
        fields.done()
        if volume.address == DHCP and (volume.gateway or volume.dns):
            raise _bad("address", "an IP address, because there is a gateway or dns", DHCP)
        return volume


def _text(fields: Fields, name: str) -> str:
    form, expected = (_HOST_AND_PORT, "HOST:PORT") if name == "coordinator" else (_WORD, "a name")
    text = fields.text(name)
    if not form.fullmatch(text):
        raise _bad(name, expected, text)
    return text


def _host(text: str) -> object:
    return text if _HOST_NAME.fullmatch(text) else ip_address(text)


def _address(fields: Fields, name: str, kind: Callable[[str], object]) -> str:
    text = fields.text(name)
    if "%" in text:  # an IPv6 zone can be any text
        raise _bad(name, "an IP address without a zone", text)
    try:
        return str(kind(text))
    except ValueError:
        raise _bad(name, "an IP address", text) from None


def _bad(name: str, expected: str, actual: str) -> MalformedError:
    return MalformedError(Reason.MALFORMED, f"{_WHAT}: bad {name}", expected=expected, actual=ascii(actual[:80]))
