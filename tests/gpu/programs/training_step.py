"""Times the training of a transformer, which on a GPU has the layers of GPT-2."""

import statistics
import time

import torch
from reporting import DEVICE, report

layers, width, batch, length, steps = (12, 768, 16, 1024, 60) if DEVICE == "cuda" else (1, 64, 4, 64, 20)
dtype = torch.bfloat16 if DEVICE == "cuda" and torch.cuda.is_bf16_supported() else torch.float32
torch.manual_seed(0)
layer = torch.nn.TransformerEncoderLayer(width, width // 64, 4 * width, dropout=0.0, batch_first=True)
model = torch.nn.TransformerEncoder(layer, layers, enable_nested_tensor=False).to(DEVICE, dtype)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
inputs, targets = torch.randn(2, batch, length, width).to(DEVICE, dtype)
times = []
for _ in range(steps):
    began = time.perf_counter()
    loss = (model(inputs) - targets).float().square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    last_loss = loss.item()  # waits for the device
    times.append(time.perf_counter() - began)
report(loss=last_loss, step_ms=1000 * statistics.fmean(times[steps // 4 :]))
