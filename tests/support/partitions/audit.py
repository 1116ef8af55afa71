"""Compares the healed cluster with the journal, as a program: ``audit FOLDER``. It prints one line for each violation.

It asks each coordinator separately. One client remembers what the callers saw, and would notice a rollback. The other
has no cached keys.
"""

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import keyquorum
from keyquorum import Reason
from keyquorum_coordinator.config import load_config
from keyquorum_coordinator.ledger.setup import open_log, verify_log
from keyquorum_core.entries.types import parse_ledger_entry
from keyquorum_core.release.protocol import ReleaseEntry
from keyquorum_local.layout import REGION, Layout, open_layout
from tests.support.json_members import write_job
from tests.support.partitions.journal import Journal, Kind, Operation
from tests.support.partitions.people import KEY, LABELS, People

HEALING_SECONDS = 90


def refused(use, subject: str, *reasons: Reason) -> None:
    """An outage or a timeout is not a refusal."""
    try:
        use(subject)
    except keyquorum.KeyquorumError as error:
        if error.reason not in reasons:
            raise
    else:
        raise AssertionError("it still works")


class Auditor:
    def __init__(self, people: People, alice: keyquorum.Client, journal: Journal) -> None:
        self._people = people
        self._alice = alice
        self._journal = journal

    def health(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while True:
            try:
                return self._require_health()
            except (AssertionError, keyquorum.KeyquorumError):
                if time.monotonic() > deadline:
                    raise
            time.sleep(1)

    def _require_health(self) -> None:
        status = self._alice.status()
        assert status.state == "healthy", [finding.text for finding in status.findings]
        assert status.ledger.state == "current", status.ledger
        assert not status.ledger.problem, status.ledger
        assert not status.ceremonies, status.ceremonies
        assert len(status.custodians) == len(self._people.layout.custodians)
        for custodian in status.custodians:
            assert custodian.serving, custodian
            assert not any((custodian.ledger_alarms, custodian.quarantines, custodian.crashing_tasks)), custodian

    def secrets(self) -> None:
        encrypted = self._journal.acknowledged(Kind.ENCRYPT_SECRET)
        decrypted = self._alice.cipher(KEY, **LABELS).decrypt_many([bytes.fromhex(call.answer) for call in encrypted])
        lost = {
            call.subject: plain
            for call, plain in zip(encrypted, decrypted, strict=True)
            if plain != call.subject.encode()
        }
        assert not lost, lost

    def data_set(self, push: Operation) -> None:
        pulled = self._people.new_path()
        assert self._alice.data_pull(push.subject, pulled).digest == push.answer
        self._people.read(self._alice, push.subject, pulled)

    def job(self, submit: Operation) -> None:
        with self._alice.result(submit.answer, timeout=HEALING_SECONDS) as result:
            assert result.files["out.txt"].decode() == submit.subject

    def new_job(self) -> None:
        """The worker has found its way back. The status cannot show that, as it lists one coordinator's workers."""
        submitted = self._alice.submit(write_job(self._people.new_path()), key=KEY, regions=REGION)
        with self._alice.result(submitted.id, timeout=HEALING_SECONDS) as result:
            assert result.files["out.txt"] == b"done"

    def epoch(self, rotation: Operation) -> None:
        epoch, digest = rotation.answer.split()
        assert self._alice.key(KEY, int(epoch)).certificate_sha256 == digest
        self._alice.derive_key("data", "rows", key=KEY, epoch=int(epoch), **LABELS)

    def _standing(self, kind: Kind, revocation: Kind) -> list[Operation]:
        """A revocation that was not acknowledged may have taken effect, so its subject is left out."""
        attempted = {call.subject for call in self._journal.operations(revocation)}
        return [call for call in self._journal.acknowledged(kind) if call.subject not in attempted]

    def checks(self):
        """Pairs of a description and a function that raises."""
        people, acknowledged = self._people, self._journal.acknowledged
        yield "the secrets", self.secrets
        yield "a new job", self.new_job
        for call in self._standing(Kind.PUSH_DATA, Kind.REMOVE_DATA):
            yield f"the data set {call.subject}", partial(self.data_set, call)
        for call in acknowledged(Kind.SUBMIT_JOB):
            yield f"the result of {call.subject}", partial(self.job, call)
        for call in acknowledged(Kind.ROTATE_KEY):
            yield f"the epoch of {call.subject}", partial(self.epoch, call)
        for call in self._standing(Kind.CREATE_GRANT, Kind.REVOKE_GRANT):
            yield f"the grant for {call.subject}", partial(people.use_grant, call.subject)
        for call in self._standing(Kind.ADD_MEMBER, Kind.REMOVE_MEMBER):
            yield f"the membership of {call.subject}", partial(people.derive_as, call.subject)
        refusals = (
            (Kind.REMOVE_DATA, lambda name: self._alice.data_pull(name, people.new_path()), Reason.NOT_FOUND),
            (Kind.REVOKE_GRANT, people.use_grant, Reason.REVOKED),
            (Kind.REMOVE_MEMBER, people.derive_as, Reason.DELEGATION),
            (Kind.REVOKE_OWNER, people.derive_as, Reason.REVOKED),
        )
        for kind, use, reason in refusals:
            for call in acknowledged(kind):
                yield f"{kind} {call.subject}", partial(refused, use, call.subject, reason)


def ledger(layout: Layout, journal: Journal) -> None:
    """The ledger verifies, and has the release of each job's key to a worker."""
    config = load_config(layout.coordinator)
    size = verify_log(config, lambda done, total: None).checkpoint.size
    log = open_log(config, read_only=True)
    try:
        leaves = []
        while len(leaves) < size:
            leaves += map(parse_ledger_entry, log.segment(len(leaves), size, size).leaves)
    finally:
        log.close()
    released = {leaf.job_id for leaf in leaves if isinstance(leaf, ReleaseEntry) and leaf.recipient == "worker"}
    missing = {submit.answer for submit in journal.acknowledged(Kind.SUBMIT_JOB)} - released
    assert not missing, f"no entries for {missing}"


def report(what: str, check) -> None:
    try:
        check()
    except (AssertionError, keyquorum.KeyquorumError) as error:
        print(f"{what}: {error}", flush=True)


def main(folder: Path) -> None:
    layout, journal = open_layout(folder), Journal(folder)

    def audit(number: int, state: str) -> None:
        people, place = People(layout, number, may_leave=False, state=state), f"at coordinator {number}"
        with people.connect() as alice:
            auditor = Auditor(people, alice, journal)
            report(f"the status {place}", partial(auditor.health, HEALING_SECONDS))
            for what, check in auditor.checks():
                report(f"{what} {place}", check)
            report(f"the last status {place}", partial(auditor.health, 10))

    with ThreadPoolExecutor() as threads:
        list(threads.map(audit, (0, 1), ("state", "new-state")))
    report("the ledger", partial(ledger, layout, journal))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
