"""Holds memory: ``device|pinned|write-combined MIB SECONDS``."""

import ctypes
import time

import torch
from reporting import ARGUMENTS, DEVICE, report

WRITE_COMBINED = 4
kind, mib, seconds = ARGUMENTS[0], int(ARGUMENTS[1]), int(ARGUMENTS[2])
if kind == "device":
    held = torch.ones(mib << 20, dtype=torch.uint8, device=DEVICE)
elif kind == "pinned":
    held = torch.ones(mib << 20, dtype=torch.uint8, pin_memory=DEVICE == "cuda")
else:
    torch.ones(1, device=DEVICE)  # creates the context
    held = ctypes.c_void_p()
    status = ctypes.CDLL("libcuda.so.1").cuMemHostAlloc(ctypes.byref(held), ctypes.c_size_t(mib << 20), WRITE_COMBINED)
    assert status == 0, status
    ctypes.memset(held, 1, mib << 20)
time.sleep(seconds)
report(held_mib=mib)
