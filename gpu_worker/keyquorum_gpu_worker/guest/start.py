"""The program that the image runs: it sets up disks and network, and becomes the worker or the agent."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import sys
import time
import warnings
from pathlib import Path

from keyquorum_core.attestation.tpm2.messages import answer_bytes, candidate_bytes, parse_credential
from keyquorum_core.attestation.tpm2.structures import parse_quote
from keyquorum_core.errors import StateError
from keyquorum_gpu_worker import cli
from keyquorum_gpu_worker.cli.tpm import configured_tpm
from keyquorum_gpu_worker.enrolment import tpm as enrolment
from keyquorum_gpu_worker.guest import disks
from keyquorum_gpu_worker.guest.clock import keep_clock
from keyquorum_gpu_worker.guest.folder import make_folder, needs_scratch_disk
from keyquorum_gpu_worker.guest.network import connect
from keyquorum_gpu_worker.guest.programs import wait_for
from keyquorum_gpu_worker.guest.scratch_disk import mount_scratch
from keyquorum_gpu_worker.guest.volume import Volume
from keyquorum_runtime.terminal.refusals import refusals

_FOLDER = Path("/run/worker")
_MEASURED = Path("/run/measured")
_MAX_LINE = 4096
_TIME_TO_READ = 300


def main() -> None:
    warnings.filterwarnings("ignore", module="tpm2_pytss")  # Debian's version uses old names of ciphers
    with refusals(as_json=True):
        volume = disks.read_volume(wait_for(lambda: [each for each in disks.attached() if each.is_volume]))
        scratch_mib = mount_scratch(disks.largest_spare(disks.attached())) if needs_scratch_disk(_MEASURED) else 0
        connect(volume)
        if volume.time_server:
            keep_clock(volume.time_server)
        make_folder(_FOLDER, _MEASURED, volume, int(time.time()), scratch_mib)
        if volume.enrol:
            _enrol()
    with open(os.devnull) as nothing:  # from here on, no process reads what the host types
        os.dup2(nothing.fileno(), 0)
    sys.argv = ["keyquorum-worker", *worker_command(volume), f"--dir={_FOLDER}"]
    try:
        cli.main()
    except SystemExit:
        if volume.show_evidence:  # the machine powers off next, and a cloud may serve its console only until then
            time.sleep(_TIME_TO_READ)
        raise


def worker_command(volume: Volume) -> list[str]:
    """The arguments of ``keyquorum-worker`` that the volume asks for."""
    if volume.show_evidence:
        return ["attest", "--json"]  # for keys that it discards, so the host cannot use this evidence
    return ["agent", "exec", f"--service={volume.service}"] if volume.service else ["run", "--json"]


def _enrol() -> None:
    """The three steps of ``keyquorum-worker tpm``, over the console."""
    tpm, ek = configured_tpm(_FOLDER), enrolment.EKS["rsa2048"]
    with contextlib.suppress(StateError):  # an earlier boot made the key
        enrolment.create_ak(tpm.tss, tpm.handle, ek, enrolment.AKS["ecc-p256"])
    evidence = tpm.quote(secrets.token_bytes(32))
    version = parse_quote(evidence.quote).firmware_version
    quoted = {f"pcr{index}": value.hex() for index, value in evidence.pcrs.items()}
    print(json.dumps({"tpm_firmware": f"{version:016x}", "pcr0": "", **quoted}))
    print(candidate_bytes(enrolment.candidate(tpm.tss, tpm.handle, ek)).decode())
    print("Give the line above to `keyquorum attest enrol challenge`, and paste its credential:", flush=True)
    credential = parse_credential(sys.stdin.buffer.readline(_MAX_LINE).strip())
    print(answer_bytes(enrolment.activate(tpm.tss, tpm.handle, ek, credential)).decode(), flush=True)
