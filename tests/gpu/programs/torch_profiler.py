"""Profiles a matrix product. On a GPU, that needs CUPTI."""

import torch
from reporting import DEVICE, report

matrix = torch.ones(512, 512, device=DEVICE)
with torch.profiler.profile() as profile:
    total = (matrix @ matrix).sum().item()
assert any(event.device_type.name == DEVICE.upper() for event in profile.events()), "the device has no events"
report(device=matrix.device.type, values=[total])
