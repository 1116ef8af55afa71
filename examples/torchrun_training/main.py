"""Trains one network on several machines. Each process learns from its part of every batch."""

import json
import os
import socket
from pathlib import Path

import torch
from torch import distributed, nn

EPOCHS = 30
output = Path(os.environ.get("KEYQUORUM_OUTPUT", "."))
checkpoint = Path(os.environ.get("KEYQUORUM_CHECKPOINT", "."), "state.pt")
device = f"cuda:{os.environ['LOCAL_RANK']}" if torch.cuda.is_available() else "cpu"
if device != "cpu":
    torch.cuda.set_device(device)
distributed.init_process_group("gloo" if device == "cpu" else "nccl")
rank, processes = distributed.get_rank(), distributed.get_world_size()


def spirals(count, seed):
    torch.manual_seed(seed)
    labels, radius = torch.randint(2, (count,)), 0.2 + 2 * torch.rand(count)
    points = torch.view_as_real(torch.polar(radius, 5 * radius + torch.pi * labels)) + 0.05 * torch.randn(count, 2)
    return points.to(device), labels.to(device)


torch.manual_seed(0)
model = nn.Sequential(nn.Linear(2, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 2)).to(device)
optimiser = torch.optim.Adam(model.parameters(), lr=0.01)
# The first process keeps the checkpoint and hands it out, so all continue from the same epoch.
saved = [torch.load(checkpoint, map_location="cpu") if rank == 0 and checkpoint.exists() else None]
distributed.broadcast_object_list(saved)
first = 0
if state := saved[0]:
    model.load_state_dict(state["model"])
    optimiser.load_state_dict(state["optimiser"])
    first = state["epochs"]
shared = nn.parallel.DistributedDataParallel(model)

for epoch in range(first, EPOCHS):
    points, labels = spirals(4096, seed=epoch)
    for batch, wanted in zip(points.split(256), labels.split(256), strict=True):
        loss = nn.functional.cross_entropy(shared(batch[rank::processes]), wanted[rank::processes])
        optimiser.zero_grad()
        loss.backward()  # averages the gradients of all processes
        optimiser.step()
    if rank == 0:
        print(f"epoch {epoch}: loss {loss.item():.5f}")
        unfinished = checkpoint.with_suffix(".tmp")  # the worker ignores such names, so it never saves half a file
        torch.save({"model": model.state_dict(), "optimiser": optimiser.state_dict(), "epochs": epoch + 1}, unfinished)
        unfinished.replace(checkpoint)

everyone = [None] * processes
distributed.all_gather_object(everyone, (socket.gethostname(), sum(each.sum().item() for each in model.parameters())))
if rank == 0:
    points, labels = spirals(4096, seed=EPOCHS)
    accuracy = (model(points).argmax(1) == labels).float().mean().item()
    torch.save(model.state_dict(), output / "model.pt")
    result = {"accuracy": accuracy, "continued_at": first, "sums_of_weights": dict(everyone)}
    (output / "result.json").write_text(json.dumps(result))
    print(f"accuracy {accuracy:.3f} on {processes} processes")
distributed.destroy_process_group()
