"""Joins a cluster as a worker: reports this machine's hardware, and writes the folder after the admission."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any, Final, cast

from keyquorum_core.attestation.development import MEASUREMENT, DevelopmentVendor
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.joining.pools import is_pool
from keyquorum_core.joining.register import Register
from keyquorum_gpu_worker.config import CONFIG_NAME, load_config, sources_in
from keyquorum_gpu_worker.evidence.inspection import made_document, shown
from keyquorum_runtime.disk.atomic import make_folder, replace_file
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.joining import install
from keyquorum_runtime.joining.dialogue import introduce, say, wait_for_admission, warn_of_phrase
from keyquorum_runtime.joining.member import Member, check_same, make_request, open_link
from keyquorum_runtime.joining.memory import JoiningStore
from keyquorum_runtime.joining.moving import look_for_move, with_member
from keyquorum_runtime.joining.successor import Successor, find_successor

_SECTIONS: Final = {
    "development": b'[development]\ndir = "platform"\n',
    "nitro": b"[nitro]\n",
    "sev-snp": b"[sev-snp]\n",
}
_IDENTITIES: Final = {"chip_id": "sev-snp", "instance_id": "nitro"}


def join_cluster(link: str, folder: Path, name: str, evidence: str, words: str) -> None:
    """Asks for admission and waits for it. Returns when the worker can run."""
    if successor := find_successor(link, folder):
        own = JoiningStore(folder).request
        check_same(folder, "a pool, or one of its replicas" if is_pool(own) else str(own), f"worker {name}")
        move_to(successor, folder)
        install.install_certificate(Member(folder))
        _set_members(folder, tls_certificate=f"{name}-cert.pem", tls_key=f"{name}-key.pem")
        successor.finish()
    found, memory = open_link(link, folder, "worker", name), JoiningStore(folder)
    if (folder / CONFIG_NAME).exists():
        config = load_config(folder)
        check_same(folder, f"{config.name} of {config.cluster}", f"{name} of {found.cluster}")
    if memory.begun and is_pool(memory.request):
        check_same(folder, "a pool, or one of its replicas", "a single worker")
    if memory.get("joined"):
        warn_of_phrase(memory, words)
    else:
        sections = evidence_sections(evidence)
        if not memory.begun:
            make_folder(folder)
            parts = {
                "development_root": simulate(folder / "platform") if evidence == "development" else b"",
                "hardware": hardware_of(sections, folder),
                "csr": install.signing_request(folder, "worker", name),
            }
            memory.note(evidence=sections)
            make_request(folder, found, "worker", name, parts)
        check_same(folder, memory.get("evidence").decode(), sections.decode(errors="replace"))
        member = Member(folder)
        introduce(member, words, installed_roster(folder))
        wait_for_admission(member, lambda: _install(member, sections))
    look_for_move(folder, folder / CONFIG_NAME)
    say(f"Worker {name} has joined.")


def move_to(successor: Successor, folder: Path) -> None:
    """Waits until the operators have admitted the new coordinator. Then takes its board, address and roster."""
    request = successor.wait_for_admission(installed_roster(folder))
    successor.use_board()
    if (folder / CONFIG_NAME).exists():  # a pool has only a secret
        _set_members(folder, coordinator=successor.address(request), coordinator_name=request.name)
        config = load_config(folder)
        register = JoiningStore(folder).learn(installed=installed_roster(folder))
        install.install_roster(register, config.roster, config.operators, is_worker=True)
    say(f"The coordinator is now the one at {successor.address(request)}.")


def _set_members(folder: Path, **members: str) -> None:
    text = read_bytes(folder / CONFIG_NAME, "the worker's configuration").decode()
    for name, value in members.items():
        text = with_member(text, name, value)
    replace_file(folder / CONFIG_NAME, text.encode())


def evidence_sections(evidence: str) -> bytes:
    """The TOML for the value of ``--evidence``."""
    if evidence not in _SECTIONS and not Path(evidence).is_file():
        raise MalformedError(
            Reason.EVIDENCE_TYPE, "unknown --evidence", expected=f"{', '.join(_SECTIONS)} or a file", actual=evidence
        )
    return _SECTIONS.get(evidence) or read_bytes(Path(evidence), "the evidence sections")


def simulate(folder: Path) -> bytes:
    """Makes a simulated chip, unless there is one. Returns the fingerprint of its root."""
    if not (folder / "measurement").exists():
        vendor = DevelopmentVendor.create(now=int(time.time()))
        files = vendor.chip(now=int(time.time())).to_files()
        make_folder(folder)
        for name, data in {**files, "root": vendor.root.encode(), "measurement": MEASUREMENT.encode()}.items():
            replace_file(folder / name, data, mode=0o600)
    return install.content_of(folder / "root")


def hardware_of(sections: bytes, folder: Path) -> bytes:
    """Makes evidence, so that a machine that cannot attest fails now. Returns the identities that its reports prove."""
    facts = shown(made_document(sources_in(sections, folder), ()), development=False)
    items = [each for each in cast("list[dict[str, Any]]", facts["items"]) if not each.get("shared_host")]
    found = {kind: item[fact] for item in items for fact, kind in _IDENTITIES.items() if fact in item}
    return json.dumps({kind: [each] for kind, each in found.items() if each.strip("0")}).encode()


def installed_roster(folder: Path) -> bytes:
    """The roster that the worker uses. It is empty if the folder has no configuration yet."""
    return install.content_of(load_config(folder).roster) if (folder / CONFIG_NAME).exists() else b""


def _install(member: Member, sections: bytes) -> str:
    folder, register = member.folder, member.learn(installed_roster(member.folder))
    if text := install.lacking(register, member.request):
        return text
    tls = "" if (folder / CONFIG_NAME).exists() else install.install_certificate(member)
    write_folder(member, register, member.request.name, tls, sections)
    return ""


def write_folder(member: Member, register: Register, name: str, tls: str, sections: bytes) -> None:
    """Ends the joining. ``tls`` is the TOML that names the certificate. An existing configuration stays."""
    folder = member.folder
    if not (folder / CONFIG_NAME).exists():
        install.install_roster(register, folder / "roster.json", folder / "operators.json")
        settings = install.caller_settings(register, member.board.moved_to) + tls
        replace_file(folder / CONFIG_NAME, f'name = "{name}"\n{settings}\n'.encode() + sections)
    elif member.memory.get("unreached"):
        # The board could fail from now on, so that the worker would keep its former operators.
        config = load_config(folder)
        install.install_roster(register, config.roster, config.operators, is_worker=True)
    member.memory.note_joined()
