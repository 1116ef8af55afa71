"""``python -m keyquorum_custodian`` runs the ``keyquorum-custodian`` command."""

from keyquorum_custodian.cli import main

main()
