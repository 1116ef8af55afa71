"""The ``keyquorum-worker`` command. Exit status: 0 for success, 1 for a refusal (with a reason code), 2 for wrong
usage.

The table below says which module has each command. A module is imported only when its command is used.
"""

from __future__ import annotations

import os

from keyquorum_gpu_worker import __version__
from keyquorum_runtime.terminal.command_tree import build
from keyquorum_runtime.terminal.commands import Command, CommandGroup, HelpSection, Program

# gRPC reads this when it is first imported. Otherwise its C core writes its own messages to standard error.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")

PROGRAM = Program(
    "keyquorum-worker",
    __version__,
    "Run encrypted jobs on this machine. Custodians give it keys only if it attests.",
    [
        HelpSection(
            "Run",
            {
                "join": Command(
                    "keyquorum_gpu_worker.cli.join:join", "Ask the operators to admit this worker, and take jobs."
                ),
                "run": Command("keyquorum_gpu_worker.cli.run:run", "Run one job, or take jobs from the queue."),
                "agent": CommandGroup(
                    "Give a service's secrets and data sets to local programs.",
                    {
                        "run": Command("keyquorum_gpu_worker.cli.agent:run"),
                        "ready": Command("keyquorum_gpu_worker.cli.agent:ready"),
                        "exec": Command("keyquorum_gpu_worker.cli.agent:execute", passes_on=True),
                    },
                ),
            },
        ),
        HelpSection(
            "Prepare this machine",
            {
                "check": Command(
                    "keyquorum_gpu_worker.cli.check:check", "Try every kind of job in this machine's sandbox."
                ),
                "attest": Command(
                    "keyquorum_gpu_worker.cli.attest:attest", "Make evidence about this machine and show it."
                ),
                "tpm": CommandGroup(
                    "Enrol this machine's TPM, so that custodians accept it.",
                    {
                        "create-ak": Command("keyquorum_gpu_worker.cli.tpm:create_ak"),
                        "enrol": Command("keyquorum_gpu_worker.cli.tpm:enrol"),
                        "activate": Command("keyquorum_gpu_worker.cli.tpm:activate"),
                        "google-ak": Command("keyquorum_gpu_worker.cli.tpm:google_ak"),
                    },
                ),
                "renew-secret": Command(
                    "keyquorum_gpu_worker.cli.join:renew_secret", "Renew the TLS certificate in a Kubernetes Secret."
                ),
            },
        ),
    ],
)

app = build(PROGRAM)


def main() -> None:
    """The entry point of the console script."""
    app()
