"""The program that the image runs: it reads the volume, sets up the network, and becomes the worker or the agent."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import socket
import subprocess
import sys
import time
import warnings
from pathlib import Path

from keyquorum_core.attestation.tpm2.messages import answer_bytes, candidate_bytes, parse_credential
from keyquorum_core.attestation.tpm2.structures import parse_quote
from keyquorum_core.errors import Reason, StateError, UnavailableError
from keyquorum_gpu_worker import cli
from keyquorum_gpu_worker.cli.tpm import configured_tpm
from keyquorum_gpu_worker.enrolment import tpm as enrolment
from keyquorum_gpu_worker.guest.folder import make_folder
from keyquorum_gpu_worker.guest.volume import MAX_VOLUME, SERIAL, Volume
from keyquorum_protos.wire.refusals import refusals

__all__ = ["main"]

_FOLDER = Path("/run/worker")
_MEASURED = Path("/run/measured")
_MAX_LINE = 4096


def main() -> None:
    warnings.filterwarnings("ignore", module="tpm2_pytss")  # Debian's version uses old names of ciphers
    with refusals(as_json=True):
        volume = _read_volume()
        make_folder(_FOLDER, _MEASURED, volume, int(time.time()))
        _connect(volume)
        if volume.enrol:
            _enrol()
    with open(os.devnull) as nothing:  # from here on, no process reads what the host types
        os.dup2(nothing.fileno(), 0)
    command = ["agent", "exec", f"--service={volume.service}"] if volume.service else ["run", "--json"]
    sys.argv = ["keyquorum-worker", *command, f"--dir={_FOLDER}"]
    cli.main()


def _read_volume() -> Volume:
    for serial in sorted(Path("/sys/block").glob("vd*/serial")):
        if serial.read_bytes() == SERIAL.encode():
            with Path("/dev", serial.parent.name).open("rb") as disk:
                return Volume.parse(disk.read(MAX_VOLUME))
    raise StateError(
        Reason.NOT_FOUND,
        "the machine has no configuration volume",
        next_step=f"Attach the output of `python -m deploy.guest volume` as a virtio disk with serial={SERIAL}.",
    )


def _connect(volume: Volume) -> None:
    name = volume.settings["name"][:64]
    socket.sethostname(name)
    Path("/run/hosts").write_text(f"127.0.0.1 localhost {name}\n::1 localhost\n")
    _ip("link", "set", "lo", "up")
    _ip("link", "set", "eth0", "up")
    _ip("address", "add", volume.address, "dev", "eth0")
    if volume.gateway:
        _ip("route", "add", "default", "via", volume.gateway)
    Path("/run/resolv.conf").write_text(f"nameserver {volume.dns}\n" if volume.dns else "")


def _ip(*arguments: str) -> None:
    done = subprocess.run(["/usr/sbin/busybox", "ip", *arguments], capture_output=True, text=True)
    if done.returncode:
        raise UnavailableError(
            Reason.UNAVAILABLE,
            "the network cannot be set up",
            actual=done.stderr.strip(),
            next_step="Give the machine a virtio network card, and check the volume's address and gateway.",
        )


def _enrol() -> None:
    """The three steps of ``keyquorum-worker tpm``, over the console."""
    tpm, ek = configured_tpm(_FOLDER), enrolment.EKS["rsa2048"]
    with contextlib.suppress(StateError):  # an earlier boot made the key
        enrolment.create_ak(tpm.tss, tpm.handle, ek, enrolment.AKS["ecc-p256"])
    evidence = tpm.quote(secrets.token_bytes(32))
    version = parse_quote(evidence.quote).firmware_version
    print(json.dumps({"tpm_firmware": f"{version:016x}", "pcr0": evidence.pcrs.get(0, b"").hex()}))
    print(candidate_bytes(enrolment.candidate(tpm.tss, tpm.handle, ek)).decode())
    print("Give the line above to `keyquorum attest enrol challenge`, and paste its credential:", flush=True)
    credential = parse_credential(sys.stdin.buffer.readline(_MAX_LINE).strip())
    print(answer_bytes(enrolment.activate(tpm.tss, tpm.handle, ek, credential)).decode(), flush=True)
