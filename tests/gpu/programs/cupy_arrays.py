"""Uses NVRTC, cuFFT and cuSOLVER through CuPy. On a CPU, NumPy takes its place."""

import importlib

from reporting import DEVICE, report

xp = importlib.import_module("cupy" if DEVICE == "cuda" else "numpy")
ramp = xp.arange(1024.0)
spectrum, eigenvalues = xp.fft.fft(xp.sin(ramp)), xp.linalg.eigvalsh(xp.outer(ramp[:8], ramp[:8]))
device = "cuda" if hasattr(spectrum, "__cuda_array_interface__") else "cpu"
report(device=device, values=[float(abs(spectrum).sum()), float(eigenvalues[-1])])
