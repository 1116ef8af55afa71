"""Trains a network to separate two spirals. If its worker stops, another one continues from the last checkpoint."""

import json
import os
from pathlib import Path

import torch
from torch import nn

EPOCHS = 200
output = Path(os.environ.get("KEYQUORUM_OUTPUT", "."))
checkpoint = Path(os.environ.get("KEYQUORUM_CHECKPOINT", "."), "state.pt")
device = "cuda" if torch.cuda.is_available() else "cpu"


def spirals(count, seed):
    torch.manual_seed(seed)
    labels, radius = torch.randint(2, (count,)), 0.2 + 2 * torch.rand(count)
    points = torch.view_as_real(torch.polar(radius, 5 * radius + torch.pi * labels)) + 0.05 * torch.randn(count, 2)
    return points.to(device), labels.to(device)


torch.manual_seed(0)
model = nn.Sequential(nn.Linear(2, 128), nn.ReLU(), nn.Linear(128, 128), nn.ReLU(), nn.Linear(128, 2)).to(device)
optimiser = torch.optim.Adam(model.parameters())
first = 0
if checkpoint.exists():
    state = torch.load(checkpoint, map_location=device)
    model.load_state_dict(state["model"])
    optimiser.load_state_dict(state["optimiser"])
    first = state["epochs"]

for epoch in range(first, EPOCHS):
    points, labels = spirals(8192, seed=epoch)  # the same data, also after a restart
    for batch, wanted in zip(points.split(256), labels.split(256), strict=True):
        loss = nn.functional.cross_entropy(model(batch), wanted)
        optimiser.zero_grad()
        loss.backward()
        optimiser.step()
    print(f"epoch {epoch}: loss {loss.item():.5f}")
    unfinished = checkpoint.with_suffix(".tmp")  # the worker ignores such names, so it never saves half a file
    torch.save({"model": model.state_dict(), "optimiser": optimiser.state_dict(), "epochs": epoch + 1}, unfinished)
    unfinished.replace(checkpoint)

points, labels = spirals(4096, seed=EPOCHS)
accuracy = (model(points).argmax(1) == labels).float().mean().item()
torch.save(model.state_dict(), output / "model.pt")
(output / "result.json").write_text(json.dumps({"accuracy": accuracy, "continued_at": first, "device": device}))
