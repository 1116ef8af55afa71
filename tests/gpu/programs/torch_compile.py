"""Compiles a function, with Triton for a GPU or with the C++ compiler for a CPU."""

import torch
from reporting import DEVICE, report

if __name__ == "__main__":
    compiled = torch.compile(lambda x: (x.sin() + x.cos()).square().sum(), fullgraph=True)
    total = compiled(torch.linspace(0, 1, 4096, device=DEVICE))
    report(device=total.device.type, values=[total.item()])
