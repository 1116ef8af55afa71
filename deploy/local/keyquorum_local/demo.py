"""The demonstration behind ``keyquorum demo``: it runs an encrypted job on a new cluster, and provokes a refusal."""

from __future__ import annotations

import json
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import keyquorum
from keyquorum_core.errors import KeyquorumError, Reason, StateError
from keyquorum_core.ledger.tlog_proof import TlogProof
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import QUORUM, REGION, Layout, create

KEY = "demo"
_SHOWN_BYTES = 16


@dataclass(slots=True)
class Demonstration:
    """The results of the demonstration. :meth:`as_json` is the object that ``keyquorum demo --json`` prints."""

    job_id: str = ""
    quorum: dict[str, object] = field(default_factory=lambda: dict(QUORUM))
    custodians_answered: list[str] = field(default_factory=list)
    worker_evidence: list[str] = field(default_factory=list)
    confirmed: bool = False
    result: dict[str, Any] = field(default_factory=dict)
    log: str = ""
    ciphertext: str = ""
    """The first bytes of what the coordinator stores of the job, in hex."""
    ledger_entry: dict[str, object] = field(default_factory=dict)
    """The entry that records the release of the job's key to the worker. The client has verified its proof."""
    refusal: dict[str, Any] = field(default_factory=dict)
    """The reason code for a key request while only the custodians in ``online`` were running."""
    timings_ms: dict[str, int] = field(default_factory=dict)

    def as_json(self) -> dict[str, object]:
        return {
            "job_id": self.job_id,
            "quorum": self.quorum,
            "custodians_answered": self.custodians_answered,
            "confirmed": self.confirmed,
            "evidence": self.worker_evidence,
            "result": self.result,
            "ciphertext": self.ciphertext,
            "ledger_entry": self.ledger_entry,
            "refusal": self.refusal,
            "timings_ms": self.timings_ms,
        }


def example(name: str = "h2_vqe") -> Path:
    """Finds the folder of an example job: inside the installed package, or in the repository."""
    here = Path(__file__).resolve()
    for folder in (here.parent / "examples" / name, here.parents[3] / "examples" / name):
        if (folder / "job.toml").is_file():
            return folder
    raise StateError(Reason.NOT_FOUND, f"the example job {name} is not installed", next_step="Use --job DIR")


def run(
    job: Path | None = None,
    *,
    step: Callable[[str], None] = lambda text: None,
    root: Path | None = None,
) -> Demonstration:
    """Runs the demonstration and calls ``step`` with a text for each step.

    The cluster's files are in ``root``. By default, they are in a temporary folder, which is deleted at the end.
    """
    folder = job or example()
    if root is not None:
        return _run(folder, root, step, temporary=False)
    with tempfile.TemporaryDirectory(prefix="keyquorum-demo-") as scratch:
        return _run(folder, Path(scratch) / "cluster", step, temporary=True)


def _run(folder: Path, root: Path, step: Callable[[str], None], *, temporary: bool) -> Demonstration:
    out = Demonstration()
    started = time.monotonic()

    def lap(name: str, since: float) -> float:
        now = time.monotonic()
        out.timings_ms[name] = round((now - since) * 1000)
        return now

    layout = create(root, step=step, temporary=temporary)
    at = lap("set_up", started)
    with Cluster(layout) as cluster:
        at = lap("start", at)
        where = sorted({jurisdiction for _, jurisdiction in layout.custodians})
        step(f"the coordinator, a worker and custodians in {', '.join(where)} are ready")
        with keyquorum.connect(layout.profile, passphrase=layout.owner_passphrase.read_text()) as client:
            client.key_create(KEY)
            at = lap("key_ceremony", at)
            step(f"the custodians generated the key {KEY!r}; none of them holds all of it")
            submitted = client.submit(folder, key=KEY, regions=[REGION])
            out.job_id = submitted.id
            at = lap("submit", at)
            step("the client signed, encrypted and uploaded the job")
            client.wait(submitted.id)
            at = lap("run", at)
            result = client.result(submitted.id)
            at = lap("result", at)
            step("the worker attested, received the job's key and ran the job")
            out.custodians_answered = list(result.custodians)
            out.worker_evidence = list(result.evidence)
            out.confirmed = result.confirmed
            out.result = _facts(result)
            out.log = result.log.decode("utf-8", "replace")
            out.ciphertext = _stored_ciphertext(layout, submitted.id).hex()
            out.ledger_entry = {
                "index": TlogProof.parse(result.proof).index,
                "key": result.manifest.key_id,
                "epoch": result.manifest.epoch,
                "evidence_sha256": result.ranks[0].evidence_sha256,
            }
            step("three custodians go offline, and the client asks for another key")
            out.refusal = _ask_without_quorum(cluster, client, result.manifest.epoch)
            lap("refusal", at)
    lap("total", started)
    return out


def _stored_ciphertext(layout: Layout, job_id: str) -> bytes:
    """Reads the start of one of the job's files in the coordinator's store, as the coordinator's admin could."""
    for path in sorted((layout.coordinator / "artifacts" / "jobs" / job_id).rglob("*")):
        if path.is_file():
            with path.open("rb") as file:
                return file.read(_SHOWN_BYTES)
    return b""


def _ask_without_quorum(cluster: Cluster, client: keyquorum.Client, epoch: int) -> dict[str, Any]:
    """Kills all custodians but two, and returns how a key request is refused."""
    online = list(cluster.custodians)[:2]
    for name, custodian in cluster.custodians.items():
        if name not in online:
            custodian.kill()
    try:
        client.derive_key("data", "demo", key=KEY, classification="research", epoch=epoch)
    except KeyquorumError as error:
        return {"reason": str(error.reason), "online": online}
    raise StateError(Reason.STATE, "two custodians released a key that needs three")


def _facts(result: keyquorum.Result) -> dict[str, Any]:
    """Reads the job's ``result.json``. Raises :class:`StateError` (``NOT_FOUND``) if the job did not write one."""
    if "result.json" not in result.files:
        raise StateError(
            Reason.NOT_FOUND,
            "the job did not write a result.json",
            expected="a JSON object in $KEYQUORUM_OUTPUT/result.json",
            actual=", ".join(sorted(result.files)) or "no files",
        )
    facts = json.loads(result.files["result.json"])
    return facts if isinstance(facts, dict) else {"result": facts}
