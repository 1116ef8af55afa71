"""The callers' work during the faults, as a program: ``load FOLDER``. It ends when its standard input is closed.

Each activity has its own thread and client. Half of them begin at each coordinator.
"""

import io
import itertools
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

import keyquorum
from keyquorum.admin.revocations.lists import successor
from keyquorum_core.crypto.keywrap import load_keys
from keyquorum_core.revocations import Revocation
from keyquorum_local.layout import CLUSTER, REGION, open_layout
from tests.support.cluster import Running, operator_of
from tests.support.custodian import PASSPHRASE
from tests.support.json_members import JOB
from tests.support.partitions.journal import Journal, Kind, Operation
from tests.support.partitions.people import GRANTEE, KEY, LABELS, MEMBERS, OWNERS, People, content_of
from tests.support.software import write

_ATTEMPTS = 3


class UnacknowledgedError(Exception):
    """The remaining steps for this subject are left out."""


class Caller:
    def __init__(self, people: People, alice: keyquorum.Client, journal: Journal, stop: threading.Event) -> None:
        self._people = people
        self._alice = alice
        self._journal = journal
        self._stop = stop
        self._cipher = alice.cipher(KEY, stock=20, **LABELS)

    def _record(self, kind: Kind, subject: str, call, attempts: int = _ATTEMPTS) -> str:
        """Makes the call until it is acknowledged, and returns its answer. Any other exception fails the test."""
        for attempt in range(attempts):
            if self._stop.wait(1 if attempt else 0):
                break
            began = time.monotonic()
            try:
                answer = call() or ""
            except keyquorum.KeyquorumError as error:
                self._journal.append(Operation(kind, subject, began, time.monotonic(), error=str(error)))
            else:
                self._journal.append(Operation(kind, subject, began, time.monotonic(), answer))
                return answer
        raise UnacknowledgedError

    def _try_once(self, kind: Kind, subject: str, use) -> None:
        with suppress(UnacknowledgedError):
            self._record(kind, subject, lambda: use(subject), attempts=1)

    def _push(self, name: str) -> None:
        sealed, layout = self._people.sealed(name), self._people.layout
        signer = {"identity": layout.root / "alice.key.json", "passphrase": layout.owner_passphrase.read_text()}

        def push() -> str:
            if not sealed.exists():
                source = io.BytesIO(content_of(name))
                keyquorum.seal(source, sealed, to=self._alice.key_export(KEY), name=name, **signer, **LABELS)
            return self._alice.data_push(sealed).digest

        self._record(Kind.PUSH_DATA, name, push)

    def secret(self, number: int) -> None:
        plain = f"secret {number}"
        self._record(Kind.ENCRYPT_SECRET, plain, lambda: self._cipher.encrypt(plain.encode()).hex())

    def earlier_secret(self, number: int) -> None:
        if encrypted := self._journal.acknowledged(Kind.ENCRYPT_SECRET):
            secret = encrypted[number % len(encrypted)]
            decrypt = partial(self._cipher.decrypt, bytes.fromhex(secret.answer))
            assert self._record(Kind.DECRYPT_SECRET, secret.subject, lambda: decrypt().decode()) == secret.subject

    def data_set(self, number: int) -> None:
        name = f"data-{number}"
        self._push(name)
        if number % 2 == 0:
            self._record(Kind.REMOVE_DATA, name, lambda: self._alice.data_remove(name).digest)

    def job(self, number: int) -> None:
        name = f"job-{number}"
        folder = write(self._people.new_path(), JOB | {"main.py": JOB["main.py"].replace("done", name)})
        options = {"key": KEY, "regions": REGION, "idempotency_key": name}
        job_id = self._record(Kind.SUBMIT_JOB, name, lambda: self._alice.submit(folder, **options).id)

        def fetch() -> str:
            with self._alice.result(job_id, timeout=5) as result:
                return result.files["out.txt"].decode()

        assert self._record(Kind.FETCH_RESULT, name, fetch) == name

    def grant(self, number: int) -> None:
        name, terms = f"shared-{number}", {"to": GRANTEE, "until": "1d", "decrypt": True}
        self._push(name)
        grant_id = self._record(Kind.CREATE_GRANT, name, lambda: self._alice.grant_create(name, **terms).id)
        self._try_once(Kind.USE_GRANT, name, self._people.use_grant)
        if number % 3 != 1:
            self._record(Kind.REVOKE_GRANT, name, lambda: self._alice.grant_revoke(grant_id))
            self._try_once(Kind.USE_GRANT, name, self._people.use_grant)

    def member(self, number: int) -> None:
        name = MEMBERS[number]
        self._record(Kind.ADD_MEMBER, name, lambda: self._alice.team_add(name, until="1d").state)
        self._try_once(Kind.USE_MEMBERSHIP, name, self._people.derive_as)
        if number % 3 != 1:
            self._record(Kind.REMOVE_MEMBER, name, lambda: self._alice.team_remove(name))
            self._try_once(Kind.USE_MEMBERSHIP, name, self._people.derive_as)

    def owner(self, number: int) -> None:
        name = OWNERS[number]
        self._record(Kind.USE_IDENTITY, name, lambda: self._people.derive_as(name))
        self._record(Kind.REVOKE_OWNER, name, lambda: self._revoke_owner(name))
        self._try_once(Kind.USE_IDENTITY, name, self._people.derive_as)

    def _revoke_owner(self, name: str) -> None:
        layout, held, now = self._people.layout, self._alice.revocations(), int(time.time())
        fingerprint = load_keys((layout.root / f"{name}.key.json").read_bytes(), PASSPHRASE).identity.public.fingerprint
        entry = Revocation("owner", fingerprint, "a test", now)
        signing = {"lift": False, "signers": [operator_of(Running(layout, None))], "lineage": held.lineage}
        _, document = successor(held.document, CLUSTER, entry, now=now, expires_at=now + 365 * 86400, **signing)
        self._alice.revoke(document)

    def rotation(self, number: int) -> None:
        def rotate() -> str:
            record = self._alice.key_rotate(KEY)
            return f"{record.epoch} {record.certificate_sha256}"

        self._record(Kind.ROTATE_KEY, f"rotation {number}", rotate)


ACTIVITIES = (
    # what, the numbers of its subjects, the pause in seconds
    (Caller.secret, itertools.count(0, 2), 1),
    (Caller.secret, itertools.count(1, 2), 1),
    (Caller.earlier_secret, itertools.count(), 0.5),
    (Caller.earlier_secret, itertools.count(), 0.5),
    (Caller.data_set, itertools.count(), 3),
    (Caller.job, itertools.count(), 3),
    (Caller.grant, itertools.count(), 3),
    (Caller.member, range(len(MEMBERS)), 5),
    (Caller.owner, range(len(OWNERS)), 8),
    (Caller.rotation, itertools.count(), 10),
)


def main(folder: Path) -> None:
    layout, journal, stop = open_layout(folder), Journal(folder), threading.Event()

    def keep_calling(index: int) -> None:
        activity, numbers, pause = ACTIVITIES[index]
        people = People(layout, index % 2, may_leave=True)
        with people.connect() as alice:
            caller = Caller(people, alice, journal, stop)
            for number in numbers:
                with suppress(UnacknowledgedError):
                    activity(caller, number)
                if stop.wait(pause):
                    return

    people = People(layout, 0, may_leave=True)
    with people.connect() as operator:
        operator.key_create(KEY)
    for name in ("alice", *OWNERS):
        people.derive_as(name)
    print("ready", flush=True)
    with ThreadPoolExecutor(len(ACTIVITIES)) as threads:
        outcomes = threads.map(keep_calling, range(len(ACTIVITIES)))
        sys.stdin.read()
        stop.set()
        list(outcomes)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
