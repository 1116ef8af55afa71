"""Trains a small network on batches that worker processes load into pinned memory."""

import torch
from reporting import DEVICE, report


def main():
    torch.manual_seed(0)
    torch.backends.cudnn.deterministic = True
    images = torch.utils.data.TensorDataset(torch.randn(512, 3, 32, 32), torch.randint(4, (512,)))
    model = torch.nn.Sequential(torch.nn.Conv2d(3, 8, 3), torch.nn.Flatten(), torch.nn.Linear(7200, 4)).to(DEVICE)
    optimizer, losses = torch.optim.SGD(model.parameters(), lr=0.01), []
    for batch, labels in torch.utils.data.DataLoader(images, 64, num_workers=2, pin_memory=DEVICE == "cuda"):
        assert DEVICE == "cpu" or batch.is_pinned()
        loss = torch.nn.functional.cross_entropy(model(batch.to(DEVICE, non_blocking=True)), labels.to(DEVICE))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    report(device=loss.device.type, values=losses)


if __name__ == "__main__":
    main()
