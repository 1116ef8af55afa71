"""A custodian that releases keys without checking the ledger, to measure the cost of that check. For benchmarks only.

``python -m benchmarks.support.ungated DIR`` runs the custodian in a folder. The passphrase is in
``KEYQUORUM_PASSPHRASE``.
"""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

from keyquorum_custodian.decide.release import checks
from keyquorum_custodian.node import open_node
from keyquorum_custodian.server.serve import serve
from keyquorum_runtime.system import logs

if __name__ == "__main__":
    checks.CHECKS = tuple(each for each in checks.CHECKS if each[0] != "ledger")  # type: ignore[misc]
    logs.configure("warning")
    node = open_node(Path(sys.argv[1]), os.environ.pop("KEYQUORUM_PASSPHRASE"))
    asyncio.run(serve(node, lambda line: print(line, flush=True)))
