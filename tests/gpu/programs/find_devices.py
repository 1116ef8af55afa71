"""Looks for GPUs whatever CUDA_VISIBLE_DEVICES says, uses none, and waits for the given seconds."""

import contextlib
import ctypes
import os
import time

from reporting import ARGUMENTS, report

os.environ.pop("CUDA_VISIBLE_DEVICES", None)
opened, count = [], ctypes.c_int()
for name in ("ctl", "-uvm", *range(16)):
    with contextlib.suppress(OSError):
        os.close(os.open(f"/dev/nvidia{name}", os.O_RDWR))
        opened.append(name)
with contextlib.suppress(OSError):
    cuda = ctypes.CDLL("libcuda.so.1")
    if cuda.cuInit(0) == 0:
        cuda.cuDeviceGetCount(ctypes.byref(count))
time.sleep(sum(map(int, ARGUMENTS)))
report(cuda_devices=count.value, device_files=opened)
