"""Writes or loads weights: ``write FOLDER MIB``, ``load FOLDER`` or ``tensorizer FOLDER FILE``."""

import os
import time
from pathlib import Path

import torch
from reporting import ARGUMENTS, DEVICE, report
from safetensors.torch import load_file, save_file

FILES = 4
TENSOR_MIB = 32


def checksum(weights):
    return sum(tensor.sum(dtype=torch.float64).item() for tensor in weights.values())


def read(folder, device):
    files = sorted(folder.glob("*.safetensors"))
    return {name: tensor for file in files for name, tensor in load_file(file, device=device).items()}


def write(folder, mib):
    folder.mkdir()
    for file in range(FILES):
        names = [f"{file}.{number}" for number in range(max(1, int(mib) // FILES // TENSOR_MIB))]
        weights = {name: torch.rand(TENSOR_MIB << 18, device=DEVICE).cpu() for name in names}
        save_file(weights, folder / f"{file}.safetensors")
    report(checksum=checksum(read(folder, DEVICE)))


def load(folder):
    weights = read(folder, DEVICE)
    wait_for_device()
    report(loaded_at=time.time(), checksum=checksum(weights))


def tensorizer(folder, file):
    from tensorizer import DecryptionParams, EncryptionParams, TensorDeserializer, TensorSerializer

    secret = EncryptionParams.random()
    writer = TensorSerializer(file, encryption=secret)
    writer.write_state_dict({name: tensor.clone() for name, tensor in read(folder, "cpu").items()})
    writer.close()
    os.sync()
    began, key, readers = time.time(), DecryptionParams.from_key(secret.key), len(os.sched_getaffinity(0))
    weights = TensorDeserializer(file, device=DEVICE, encryption=key, num_readers=readers)
    wait_for_device()
    report(seconds=time.time() - began, checksum=checksum(weights))


def wait_for_device():
    torch.ones(1, device=DEVICE).item()
    if DEVICE == "cuda":
        torch.cuda.synchronize()


wait_for_device()
step, path, *others = ARGUMENTS
{"write": write, "load": load, "tensorizer": tensorizer}[step](Path(path), *others)
