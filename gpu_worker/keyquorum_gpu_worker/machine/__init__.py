"""This machine's resources.

- ``gpus``: finds the GPUs that this process may use
- ``description``: what the worker tells the coordinator about the machine
- ``shares``: divides GPUs, CPUs and memory between jobs
"""
