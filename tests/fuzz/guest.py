"""The parsers for the guest image, and for the addresses of machines."""

from keyquorum_core.offline.measure.disk_boot import partition_event
from keyquorum_core.offline.measure.firmware_volumes import packed_volumes
from keyquorum_core.offline.measure.tpm2 import disk_boot_pcrs
from keyquorum_gpu_worker.guest.clock import parse_answer
from keyquorum_gpu_worker.guest.volume import Volume
from keyquorum_gpu_worker.jobs.network.settings import Endpoint
from tests.fuzz.target import Target
from tests.support.machines.guest import ovmf, partition_table, small_volume, unified

GUEST = (
    Target("guest-volume", Volume.parse, lambda: [small_volume()]),
    Target("guest-time", lambda data: parse_answer(data, bytes(8)), lambda: [b"\x24\2" + bytes(30) + b"\xee" * 16]),
    Target("firmware-volumes", packed_volumes, lambda: [ovmf(b"PEI", b"DXE")]),
    Target("unified-kernel-image", disk_boot_pcrs, lambda: [unified()]),
    Target("partition-table", partition_event, lambda: [partition_table()], 1 << 15),
    Target("rank-endpoint", lambda data: Endpoint.parse(data.decode("latin-1")), lambda: [b"[2001:db8::1]:51820"]),
)
