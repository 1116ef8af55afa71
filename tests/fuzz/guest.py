"""The parsers for the guest image."""

from keyquorum_core.attestation.formats.firmware_volumes import packed_volumes
from keyquorum_gpu_worker.guest.volume import Volume
from tests.fuzz.target import Target
from tests.support.guest import ovmf, small_volume

GUEST = (
    Target("guest-volume", Volume.parse, lambda: [small_volume()]),
    Target("firmware-volumes", packed_volumes, lambda: [ovmf(b"PEI", b"DXE")]),
)
