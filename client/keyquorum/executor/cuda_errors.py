"""Asks CUDA's driver whether this process can still use its GPUs. keyquorum need not be installed where this runs.

After a sticky error, such as a failed assertion in a kernel, every CUDA call fails until the process ends. The text of
an exception does not show that reliably, because each library words it differently.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Iterator

_STICKY = frozenset({214, 226, 700, 702, 710, 714, 715, 716, 717, 718, 719, 721})
"""The values of CUresult for an uncorrectable memory error, and for a kernel's fault or timeout."""


def has_fatal_error() -> bool:
    """This neither loads CUDA, nor creates a context, nor waits for a kernel."""
    try:
        cuda = ctypes.CDLL("libcuda.so.1", mode=os.RTLD_NOLOAD)
        return not _STICKY.isdisjoint(list(_statuses(cuda)))
    except (OSError, AttributeError):  # the process has not loaded the driver
        return False


def _statuses(cuda: ctypes.CDLL) -> Iterator[int]:
    """The status of this thread's context, and of each primary context, which another thread may have used."""
    yield cuda.cuStreamQuery(None)
    count, device, flags, active = ctypes.c_int(), ctypes.c_int(), ctypes.c_uint(), ctypes.c_int()
    context = ctypes.c_void_p()
    cuda.cuDeviceGetCount(ctypes.byref(count))
    for index in range(count.value):
        if cuda.cuDeviceGet(ctypes.byref(device), index):
            continue
        if cuda.cuDevicePrimaryCtxGetState(device, ctypes.byref(flags), ctypes.byref(active)) or not active.value:
            continue
        if status := cuda.cuDevicePrimaryCtxRetain(ctypes.byref(context), device):
            yield status
            continue
        if not (status := cuda.cuCtxPushCurrent_v2(context)):
            status = cuda.cuStreamQuery(None)
            cuda.cuCtxPopCurrent_v2(ctypes.byref(context))
        cuda.cuDevicePrimaryCtxRelease_v2(device)
        yield status
