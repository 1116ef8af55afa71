"""Compiles a gradient with XLA."""

import jax
from reporting import DEVICE, report

jax.config.update("jax_platforms", DEVICE)
matrix = jax.numpy.linspace(0, 0.1, 256 * 256).reshape(256, 256)
gradient = jax.jit(jax.grad(lambda x: jax.numpy.tanh(x @ x).sum()))(matrix)
report(device="cpu" if gradient.device.platform == "cpu" else "cuda", values=[float(gradient.sum())])
