"""Runs the command as ``python -m keyquorum_admission``."""

from keyquorum_admission.cli import main

main()
