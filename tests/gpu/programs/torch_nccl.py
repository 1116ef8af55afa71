"""Reduces gradients with NCCL among all of the job's GPUs, or with Gloo on a CPU."""

import os
import tempfile

import torch
from reporting import DEVICE, report
from torch import distributed


def rank_main(rank, ranks, store):
    device = torch.device(DEVICE, rank) if DEVICE == "cuda" else torch.device(DEVICE)
    if DEVICE == "cuda":
        torch.cuda.set_device(device)
    backend = "nccl" if DEVICE == "cuda" else "gloo"
    distributed.init_process_group(backend, init_method=f"file://{store}", rank=rank, world_size=ranks)
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4).to(device))
    model(torch.ones(4, device=device)).square().sum().backward()
    gradient = model.module.bias.grad
    distributed.all_reduce(gradient)
    if rank == 0:
        report(device=gradient.device.type, values=(gradient / ranks).tolist())
    distributed.destroy_process_group()


if __name__ == "__main__":
    os.environ["NCCL_SOCKET_IFNAME"] = os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    count = max(1, torch.cuda.device_count())
    with tempfile.TemporaryDirectory() as folder:
        torch.multiprocessing.spawn(rank_main, (count, f"{folder}/store"), count)
