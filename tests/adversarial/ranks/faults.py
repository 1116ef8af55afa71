"""A custodian that tells each rank another lie, and a slow line to one honest custodian."""

import asyncio
import os
import sys
from pathlib import Path

import keyquorum_coordinator.cli
import keyquorum_custodian.cli
from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_custodian.keys import seeds

LIAR, SLOW, DELAY = "ch-1", "is-1", 2.0


def run_liar(folder):
    """Its last contribution is random. Only the slow custodian has that seed too."""
    real = seeds.encode_contributions  # it is used only for the attempt's key

    def encode(values):
        return real({**values, max(values): os.urandom(32)} if Path(folder, "lie").exists() else values)

    seeds.encode_contributions = encode
    keyquorum_custodian.cli.main()


def run_coordinator(folder):
    """Only the timing changes."""
    real = CustodianLink._answer

    def answer(link, message):
        if link.id == SLOW and Path(folder, "slow").exists():
            asyncio.get_running_loop().call_later(DELAY, real, link, message)
        else:
            real(link, message)

    CustodianLink._answer = answer
    keyquorum_coordinator.cli.app(sys.argv[1:])
