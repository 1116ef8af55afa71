"""Inputs for the tests of the guest image."""

import json
import lzma
import uuid

ADDITIONS = {
    "operators": "e30=",
    "development_roots": ["00" * 32],
    "cmdline": "rdinit=/bin/sh",
    "authorized_keys": "ssh-ed25519 AAAA",
}
"""What a host would like to add to a configuration volume."""


def changed_volume(volume, members):
    data = json.dumps(json.loads(volume.rstrip(b"\0")) | members).encode()
    return data + bytes(-len(data) % 512)


def small_volume():
    files = {"roster": "e30=", "tls_certificate": "e30=", "tls_key": "e30=", "endorsements": {"gpu/a.xml": "e30="}}
    names = {"name": "gpu-1", "coordinator": "127.0.0.1:7400", "coordinator_name": "main", "address": "127.0.0.2/8"}
    return json.dumps(files | names).encode()


def ovmf(*volumes, rest=b""):
    """An image with these compressed firmware volumes, each after a section of padding."""
    sections = b"".join(
        b"\x05\0\0\x19\0\0\0\0" + (len(each) + 4).to_bytes(3, "little") + b"\x17" + each + bytes(-len(each) % 4)
        for each in volumes
    )
    header = uuid.UUID("ee4e5898-3914-4259-9d6e-dc7bd79403cf").bytes_le + b"\x18\0\x01\0"
    return bytes(16) + header + lzma.compress(sections + rest, lzma.FORMAT_ALONE, preset=0)
