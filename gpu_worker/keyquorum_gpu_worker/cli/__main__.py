"""Runs the command as ``python -m keyquorum_gpu_worker.cli``."""

from keyquorum_gpu_worker.cli import main

if __name__ == "__main__":
    main()
