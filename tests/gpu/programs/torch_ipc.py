"""Lets a second process change a tensor in place. With ``expandable``, PyTorch shares it through pidfd_getfd."""

import os

import torch
from reporting import ARGUMENTS, DEVICE, report


def add_one(_rank, tensor):
    tensor.add_(1).sum().item()


if __name__ == "__main__":
    if ARGUMENTS == ["expandable"]:
        os.environ["PYTORCH_CUDA_ALLOC_CONF"] = "expandable_segments:True"
    shared = torch.arange(4.0, device=DEVICE).share_memory_()
    torch.multiprocessing.spawn(add_one, (shared,))
    assert shared.tolist() == [1, 2, 3, 4]
    report(device=shared.device.type, values=shared.tolist())
