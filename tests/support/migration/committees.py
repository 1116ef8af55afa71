"""The custodians in ``tests/data/older_committees``, before and after their migration. They have no servers."""

import io
import lzma
import tarfile
from contextlib import closing, contextmanager
from functools import cache

import pytest

from keyquorum_coordinator.ledger.signing_key import load_log_key
from keyquorum_core.changes import commit_declarations
from keyquorum_core.changes.rules import name_of
from keyquorum_core.crypto.keywrap import load_keys
from keyquorum_core.ledger.witness_keys import witness_name
from keyquorum_core.migration import epoch_lists
from keyquorum_core.operators.roster import RELEASE, peek_roster
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_runtime.tls.connections import TlsIdentity
from tests.support.bed.clock import Clock
from tests.support.custodian import PASSPHRASE, Committee, new_roster
from tests.support.ledger import MemoryLog
from tests.support.processes.release_data import DATA
from tests.support.scenes.changes import enter, show


@cache
def _archive():
    return lzma.decompress((DATA / "older_committees" / "data.tar.xz").read_bytes())


def older_committee(name, folder, clock=None):
    """No custodian can be opened before the committee has its next roster."""
    with tarfile.open(fileobj=io.BytesIO(_archive())) as archive:
        members = [member for member in archive if member.name.startswith(f"{name}/")]
        archive.extractall(folder, members, filter="data")
    folder, clock = folder / name, clock or Clock()
    envelope = (folder / "roster.json").read_bytes()
    people = [load_keys((folder / f"{person}.key.json").read_bytes(), PASSPHRASE) for person in ("olga", "alice")]
    tls = TlsIdentity(*((folder / f"coordinator-{part}.pem").read_bytes() for part in ("cert", "key")))
    log = MemoryLog(load_log_key(folder / "log-key.json"), clock)
    committee = Committee(folder, peek_roster(envelope), envelope, *people, tls, log, clock)
    committee.first = committee.roster
    add_cosigners(committee)
    return committee


def add_cosigners(committee):
    """Lets the ledger in memory cosign in the name of each custodian."""
    for name in committee.ids:
        with closing(Keystore.open(committee.directory(name) / "keystore.db", PASSPHRASE)) as keystore:
            committee.ledger.witnesses[name] = keystore.cosigner(witness_name(committee.cluster, name), "")


def migrate(committee, **changes):
    """Installs and commits the next roster. The older epochs are not imported yet."""
    new_roster(committee, oldest_release=RELEASE, **changes)
    committee.ledger.enter(committee.roster_envelope)
    committee.open_all()
    show(committee)
    enter(committee, *(offer for name in committee.ids for offer in offers(committee, name, commit_declarations.KIND)))
    return committee


@contextmanager
def migrated(name, folder):
    """``committee.first`` is the roster from before the migration."""
    with closing(older_committee(name, folder)) as committee:
        yield migrate(committee)


def import_epochs(committee):
    """Commits the list of each custodian."""
    enter(committee, *(offer for name in committee.ids for offer in offers(committee, name, epoch_lists.KIND)))


def offers(committee, name, kind):
    """The changes of this kind that a custodian wants the coordinator to enter."""
    offered = (content for source in committee.nodes[name].changes.offers for content in source())
    return [content for content in offered if name_of(content).topic.kind == kind]


@pytest.fixture
def committee(tmp_path):
    with migrated("three", tmp_path) as made:
        yield made


@pytest.fixture
def five(tmp_path):
    with migrated("five", tmp_path) as made:
        yield made
