"""Kills a custodian at every step of renewing its keys. Either the old or the new set of keys is always complete."""

from __future__ import annotations

import os
import shutil
import signal
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from keyquorum_custodian.config import load_config
from keyquorum_custodian.enrolment import TLS_CERTIFICATE
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.node import CustodianNode, open_node
from keyquorum_custodian.renewal import newest_roster, prepare
from keyquorum_custodian.server.sealed_node import open_sealed
from tests.support.bed.committee import committee_with_key
from tests.support.custodian import PASSPHRASE, Committee
from tests.support.processes.alone import alone, fork
from tests.support.renewing import NEXT, prepared
from tests.support.scenes.restoring import enrol

pytestmark = pytest.mark.slow

ME = "no-1"
_FILE_STEPS = {"os.mkdir", "os.remove", "os.rename", "os.rmdir"}
_WRITES = ("COMMIT", "PRAGMA wal_checkpoint")


def dies(work: Callable[[Callable[[Keystore], None]], object], number: int) -> bool:
    """Run ``work`` in another process, and kill it before its ``number``-th change to a file or a watched keystore.

    Return False if it finished first.
    """
    child = fork()
    if not child:
        left = number

        def step(*_: object) -> None:
            nonlocal left
            left -= 1
            if not left:
                os.kill(os.getpid(), signal.SIGKILL)

        def audit(event: str, arguments: tuple[Any, ...]) -> None:
            if event in _FILE_STEPS or (event == "open" and arguments[1] != "r" and arguments[2] & os.O_ACCMODE):
                step()

        def trace(statement: str) -> None:
            if statement.startswith(_WRITES):
                step()

        try:
            sys.addaudithook(audit)
            work(lambda store: store._db.set_trace_callback(trace))
            os._exit(0)
        finally:
            os._exit(1)
    _, status = os.waitpid(child, 0)
    if os.WIFSIGNALED(status):
        assert os.WTERMSIG(status) == signal.SIGKILL
        return True
    assert os.WEXITSTATUS(status) == 0
    return False


def every_death(folder: Path, work: Callable[[Callable[[Keystore], None]], object], look: Callable[[], None]) -> int:
    """Kill ``work`` at each of its steps, every time from the same folder; returns how many steps there are."""
    kept, number = folder.with_name("kept"), 0
    shutil.copytree(folder, kept)
    while dies(work, number + 1):
        number += 1
        look()
        shutil.rmtree(folder)
        shutil.copytree(kept, folder)
    look()
    return number


@pytest.mark.timeout(900)
@alone
def test_one_set_of_keys_is_complete_after_each_death(tmp_path: Path) -> None:
    for check in (while_new_keys_are_made, while_they_are_taken_into_use):
        with closing(committee_with_key(tmp_path / check.__name__)) as committee:
            check(committee)


def while_new_keys_are_made(committee: Committee) -> None:
    present, folder = committee.roster.custodian(ME), committee.directory(ME)
    committee.close()

    def work(watch: Callable[[Keystore], None]) -> None:
        store = Keystore.open(folder / "keystore.db", PASSPHRASE)
        watch(store)
        prepare(load_config(folder), store, newest_roster(store), 1_800_000_000)

    def look() -> None:
        node = committee.open(ME)
        assert node.keystore.identity().public == present.identity
        card = prepared(committee, ME).card.custodian
        assert node.keystore.identity(NEXT).public == card.identity
        assert node.keystore.recipient(NEXT).public == card.hpke
        assert (folder / "next" / TLS_CERTIFICATE).read_text() == card.tls_certificate
        committee.close()

    assert every_death(folder, work, look) > 12


def while_they_are_taken_into_use(committee: Committee) -> None:
    present, folder, roster = committee.roster.custodian(ME), committee.directory(ME), committee.roster_envelope
    card = prepared(committee, ME).card.custodian
    committee.close()
    enrol(committee, card, NEXT)
    outcomes = set()

    class Watched(Keystore):
        __slots__ = ()

        def newest_roster(self) -> tuple[int, str, bytes] | None:
            watch_next[0](self)  # the first thing that is asked once the roster was judged
            return super().newest_roster()

    watch_next: list[Callable[[Keystore], None]] = []

    def work(watch: Callable[[Keystore], None]) -> None:
        watch_next[:] = [watch]
        open_node(folder, PASSPHRASE, clock=committee.clock, keystore=Watched).close()

    def look() -> None:
        store = Keystore.open(folder / "keystore.db", PASSPHRASE)
        accepted = newest_roster(store).version
        store.close()
        outcomes.add(accepted)
        if accepted == 1:  # the old set is whole: its roster still serves
            after = (folder / "roster.json").read_bytes()
            (folder / "roster.json").write_bytes(roster)
            check(committee.open(ME), present.identity, present.tls_certificate)
            (folder / "roster.json").write_bytes(after)
        sealed = open_sealed(folder, clock=committee.clock)
        assert sealed.tls_identity.certificate.decode() == card.tls_certificate
        assert matching(sealed.tls_identity)
        sealed.close()
        check(committee.open(ME), card.identity, card.tls_certificate)
        assert not (folder / "next").exists()
        assert not [path.name for path in folder.iterdir() if path.name.startswith(".")]

    def check(node: CustodianNode, identity: object, certificate: str) -> None:
        assert node.keystore.identity().public == identity
        assert node.tls_identity.certificate.decode() == certificate
        assert matching(node.tls_identity)
        committee.close()

    assert every_death(folder, work, look) > 30
    assert outcomes == {1, 2}


def matching(identity: Any) -> bool:
    """The private key is the certificate's."""
    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    public = x509.load_pem_x509_certificate(identity.certificate).public_key()
    return bool(load_pem_private_key(identity.key, None).public_key() == public)  # type: ignore[comparison-overlap]
