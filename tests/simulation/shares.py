"""Reads the messages. So it sees each share that a custodian sends, and each mark that a job shows."""

import base64
import hashlib
import json
import math
import sqlite3
from collections import Counter, defaultdict
from contextlib import closing
from pathlib import Path

from keyquorum_protos.v1.coordinator_pb2 import WorkerReleaseRequest
from keyquorum_protos.v1.custodian_pb2 import ReleaseAnswer, ReleaseRequest
from tests.simulation.kernel import clock
from tests.simulation.model import Invariant, Job, ViolationError
from tests.simulation.stories import COORDINATOR
from tests.support.samples.marks import files_with, forms_of

_MARK = "TAKEOVER_OF_ACME_4711"
_FORMS = forms_of(_MARK)


class Shares:
    def __init__(self, model, is_a_lie):
        self.violations = []
        self.counts = Counter()
        """By custodian."""
        self.forked_at = {}
        """The time at which the ledger forked, for each custodian that may still serve the rights of that time."""
        self._model = model
        self._is_a_lie = is_a_lie
        self._requests = defaultdict(list)
        self._asked_at = {}
        self._leaves = {}

    def record(self, call, is_answer, data):
        if call.method == "/keyquorum.v1.Workers/Release" and not is_answer:
            self._asked_at[WorkerReleaseRequest.FromString(data).job_id] = clock.now
        if call.method != "/keyquorum.v1.Custodian/Release" or (is_answer and self._is_a_lie(data)):
            return
        message = (ReleaseAnswer if is_answer else ReleaseRequest).FromString(data)
        for part in message.group or [message]:
            if not is_answer:
                self._requests[call, part.request_id].append((part.leaf_index, part.leaf, part.manifest))
            elif requests := self._requests[call, part.request_id]:
                request = requests.pop(0)  # a malicious coordinator can repeat an id, and answers keep their order
                if part.share.sealed:
                    self._check(part.custodian, part.share, *request)
            elif part.share.sealed:
                self._report(Invariant.RIGHT, f"{part.custodian} sent a share without a request")

    def _check(self, custodian, share, index, leaf, envelope):
        self.counts[custodian] += 1
        stated = json.loads(leaf or "{}")
        if (stated.get("key_id"), stated.get("epoch")) != (share.key_id, share.epoch):
            self._report(Invariant.RIGHT, f"{custodian} sent a share that its leaf does not name")
        elif self._leaves.setdefault(index, leaf) != leaf:
            self._report(Invariant.RIGHT, f"two releases have the leaf {index}")
        elif (job := _private_job(envelope)) and stated["recipient_sha256"] == _digest(job["owner_hpke"]):
            self._report(Invariant.SECRET, f"{custodian} sealed a share to an owner's lasting key")
        elif job and stated["recipient"] == "worker" and not share.identity_signature:
            self._report(Invariant.OPENS, f"{custodian} gave a receipt that does not count")
        elif stated["recipient"] == "worker":
            for job in self._model.all(Job):
                if job.id == stated["job_id"]:
                    self._check_job(custodian, job)

    def _check_job(self, custodian, job):
        """A release that began before the job's end may still be answered, and so may one in an earlier fork."""
        informed_until = min(self._asked_at[job.id], self.forked_at.get(custodian, math.inf))
        for how, ended_at in (("revoked", job.revoked_at), ("cancelled", job.cancelled_at)):
            if ended_at is not None and informed_until > ended_at:
                self._report(Invariant.REVOKED, f"{custodian} sent a share for the {how} job {job.name}")

    def _report(self, *details):
        self.violations.append(ViolationError(*details))

    def forget_leaves(self):
        """The ledger is about to lose some."""
        self._leaves.clear()

    def exchange_leaves(self, leaves):
        """Goes over to another branch of the ledger, and returns the releases of this one. ``None`` begins a branch."""
        before = self._leaves
        self._leaves = dict(before) if leaves is None else leaves
        return before

    def compare_with(self, ledger):
        if missing := [index for index, leaf in self._leaves.items() if ledger.get(index) != leaf]:
            raise ViolationError(Invariant.RIGHT, f"the ledger lacks the releases {missing}")


class Marks:
    """Each job and service gets a mark. No message and no file of a node may show it."""

    def __init__(self):
        self.violations = []
        self.is_planting = False

    @property
    def mark(self):
        """For names, arguments, variables and contents."""
        return _MARK if self.is_planting else "PUBLIC"

    def record(self, call, is_answer, data):
        if any(map(data.__contains__, _FORMS)):
            self.violations.append(ViolationError(Invariant.SECRET, f"a message of {call.method} shows the mark"))

    def search(self, *folders):
        if found := files_with(_FORMS, *folders):
            raise ViolationError(Invariant.SECRET, f"{found[0]} shows the mark")


def _private_job(envelope):
    """The predicate of a job's manifest, if that is private."""
    predicate = json.loads(base64.b64decode(json.loads(envelope)["payload"])).get("predicate", {})
    return predicate if predicate.get("private") and "service" not in predicate else None


def _digest(key):
    return hashlib.sha256(base64.b64decode(key)).hexdigest()


def stored_leaves():
    """From the database, and from the entry bundles of C2SP tlog-tiles."""
    with closing(sqlite3.connect(Path(COORDINATOR, "ledger.db"))) as database:
        leaves = dict(database.execute("SELECT number, leaf FROM ledger_leaves"))
    for bundle in Path(COORDINATOR, "ledger").glob("**/entries/[0-9][0-9][0-9]"):
        with bundle.open("rb") as file:
            for offset in range(256):
                leaves[256 * int(bundle.name) + offset] = file.read(int.from_bytes(file.read(2)))
    return leaves
