"""Writes the manual's tables of measurements, from the one run of ``make bench`` in ``benchmarks/results.json``."""

from __future__ import annotations

import json
import math
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from scripts.reference.markdown import ROOT, table, with_table

Row = Sequence[str]
_SOURCE = "scripts/reference/figures.py"
_RELEASE_RATE = "capacity/renewal/16_at_a_time/coordinator/per_second"
_ROUND_TRIP_NOISE = 0.25


@dataclass(frozen=True)
class Target:
    bound: float
    is_lowest: bool = False

    def cells(self, measured: float, unit: str) -> Row:
        """The figure, in bold if it misses the target, and the target."""
        is_met = measured >= self.bound if self.is_lowest else measured <= self.bound
        shown = _amount(measured, unit)
        bound = f"{'at least' if self.is_lowest else 'at most'} {self.bound:,g} {unit}"
        return shown if is_met else f"**{shown}**", bound


def _at_least(bound: float) -> Target:
    return Target(bound, is_lowest=True)


@cache
def _results() -> Any:
    return json.loads((ROOT / "benchmarks/results.json").read_text("utf-8"))


def _get(path: str) -> Any:
    """The value at ``part/name/…``."""
    value = _results()
    for name in path.split("/"):
        value = value[name]
    return value


def _amount(value: float, unit: str = "") -> str:
    """Two significant digits, or three from 100 on."""
    if unit == "ms" and value >= 1000:
        return _amount(value / 1000, "s")
    decimals = (1 if abs(value) < 100 else 2) - math.floor(math.log10(abs(value) or 10))
    return f"{round(value, decimals):,.{max(decimals, 0)}f} {unit}".strip()


def _figure(path: str, unit: str = "") -> str:
    return _amount(_get(path), unit)


def _row(what: str, value: float, unit: str = "", target: Target | None = None) -> Row:
    return what, *(target.cells(value, unit) if target else (_amount(value, unit), ""))


def _measured(*rows: Row) -> str:
    return table(("", "measured", "target"), rows)


def _beside(peer: str, rows: dict[str, str]) -> str:
    def cells(what: str, path: str) -> Row:
        ratio = Target(_get(f"{path}/target")).cells(_get(f"{path}/ratio"), "")
        return what, _figure(f"{path}/ms", "ms"), _figure(f"{path}/peer_ms", "ms"), *ratio

    return table(("", "keyquorum", peer, "ratio", "target"), [cells(what, path) for what, path in rows.items()])


def _run() -> str:
    machine = _get("machine")
    day = time.strftime("%Y-%m-%d", time.gmtime(_get("measured_at")))
    row = day, machine["processor"], str(machine["cores"]), machine["python"]
    return table(("measured on", "processor", "cores", "Python"), [row])


def _headlines() -> str:
    rate = _figure(_RELEASE_RATE)
    rows = [
        ("an empty job, from `submit` to its verified result", _figure("peers/empty job, to python -c pass/ms", "ms")),
        (
            "an empty call to a running [executor](docs/guides/owner/executor.md)",
            _figure("executor/empty_call/ms", "ms"),
        ),
        ("overhead for a one-minute job", _amount(100 * _get("job/overhead/measured"), "%")),
        ("a revocation, until every custodian has confirmed it", _figure("changes/revoke/near_ms", "ms")),
        ("releases to workers per second and coordinator core, computed from CPU time", rate),
        ("memory of an idle custodian", _figure("memory/custodian/rss_mib", "MiB")),
    ]
    return table(("", ""), rows)


def _commands() -> str:
    rows = {
        "`version`, against `vault version`": "version, to vault version",
        "`key list`, against `vault list`": "key list, to vault list",
        "`seal` of 1 KiB, against `vault list`": "seal 1 KiB unlocked, to vault list",
        "`data decrypt` of 1 KiB, against `vault list`": "decrypt 1 KiB unlocked, to vault list",
        "`seal` of 2 GiB, against age": "seal 2 GiB, to age",
        "`data decrypt` of 2 GiB, against age": "decrypt 2 GiB, to age",
        "`submit` of 1 GiB, against `cp` and `sync`": "submit 1 GiB, to cp and sync",
        "`submit` of the same input again, against the first time": "submit again, to the first time",
        "`result` of 1 GiB, against `cp` and `sync`": "result 1 GiB, to cp and sync",
        "an empty job until its verified result, against `python -c pass`": "empty job, to python -c pass",
    }
    return _beside("comparison", {what: f"peers/{name}" for what, name in rows.items()})


def _round_trips() -> str:
    def cells(what: str, name: str) -> Row:
        figures = _get(f"round-trips/{name}")
        counts = figures["to_coordinator"], figures["to_custodians"]
        limits = (Target(target + _ROUND_TRIP_NOISE) for target in figures["target"])
        shown = (limit.cells(count, "")[0] for limit, count in zip(limits, counts, strict=True))
        return what, *shown, " + ".join(f"{target:g}" for target in figures["target"])

    calls = {
        "decrypt a secret": "decrypt",
        "the same in a new client": "decrypt_in_new_client",
        "an empty job, until its verified result": "job",
        "the same job in a new client": "job_in_new_client",
        "start an executor, call it once, and close it": "executor",
        "encrypt and push a small file": "encrypt_and_push",
        "create a grant": "grant",
    }
    columns = "", "caller to coordinator", "coordinator to custodians", "target"
    return table(columns, [cells(what, name) for what, name in calls.items()])


def _executors() -> str:
    rows = {
        "an empty call": "executor/empty_call",
        "`map` of 10,000 calls": "executor/map_of_10000",
        "an array of 100 MiB, there and back": "executor/array_of_100_mib_and_back",
        "a data frame of 100 MiB, there and back": "executor/data_frame_of_100_mib_and_back",
    }
    return _beside("Dask", rows)


def _long_loops() -> str:
    growth = max(_get("executor/growth_in_100000_calls_mib").values())
    return _measured(
        _row(
            "a call, with a round-trip time of 50 ms to the coordinator", _get("executor/over_distance/call_ms"), "ms"
        ),
        _row("the largest memory growth of a process over 100,000 calls", growth, "MiB"),
    )


def _jobs() -> str:
    return _measured(
        _row("overhead for a one-minute job", 100 * _get("job/overhead/measured"), "%", Target(2)),
        _row("start with cached packages", _get("job-start/packages/start_s"), "s", Target(1.5)),
        _row("start in a cached image", _get("job-start/image/start_s"), "s", Target(1.5)),
        _row("upload after a wheel of 100 kB has changed", _get("software/one_changed/bytes") / 1e6, "MB"),
        _row("first upload with a public index", _get("software/public/bytes") / 1e6, "MB", Target(10)),
        _row("time added by 50,000 files", _get("job-start/files/added_s"), "s"),
        _row(
            "the same, relative to `tar` and age",
            _get("job-start/files/ratio"),
            "",
            Target(_get("job-start/files/target")),
        ),
        _row(
            "an all-reduce's time, relative to plain WireGuard",
            _get("nodes/job_over_wireguard/median"),
            "",
            Target(1.1),
        ),
        _row("the same, relative to an unencrypted link", _get("nodes/job_over_plain/median")),
        _row("from the last rank's release to its program", _get("nodes/ready_seconds/median"), "s", Target(2)),
    )


def _streaming() -> str:
    def cells(store: str, part: str) -> Row:
        speeds = (_figure(f"{part}/{how}/speed_of_store") for how in ("read", "mmap", "bare"))
        return store, _figure(f"{part}/store/mib_s", "MiB/s"), *speeds

    stores = {"behind a link of 5 Gbit/s": "streaming-link", "MinIO": "streaming-s3", "the coordinator's": "streaming"}
    columns = "store", "its speed", "`read`", "`mmap`", "bare reader"
    return table(columns, [cells(store, part) for store, part in stores.items()])


def _weights() -> str:
    def cells(shape: str, way: str, what: str, bound: float | None) -> Row:
        found = _get(f"weights/{shape}/{way}")
        ratio = Target(bound).cells(found["ratio"], "") if bound else (_amount(found["ratio"]), "")
        return shape if way == "peer" else "", what, _amount(found["s"], "s"), _amount(found["cpu_s"], "s"), *ratio

    ways = (
        ("peer", "the tensorizer", None),
        ("floor", "`cp` into memory", None),
        ("cached", "from the worker's cache", 1.0),
        ("first_job", "the first job", 1.3),
        ("streamed", "streamed", 1.0),
    )
    rows = [cells(shape, *way) for shape in ("200 MiB", "2 GiB", "10 GiB", "50,000 files") for way in ways]
    return table(("weights", "", "time", "CPU time", "ratio", "target"), rows)


def _outputs() -> str:
    return _measured(
        _row("bytes through the owner's machine", _get("outputs/output/bytes_at_home") / 1024, "KiB", Target(1024)),
        _row("time on the worker, relative to a result", _get("outputs/ratio_on_the_worker"), "", Target(1)),
        _row("time until the owner is done, relative to a result", _get("outputs/ratio"), "", Target(1)),
    )


def _transfers() -> str:
    transfers = {
        "`data push` to S3, relative to MinIO's client": "s3.push",
        "`data pull` from S3, relative to MinIO's client": "s3.pull",
        "`data push` to the coordinator, relative to `cp`": "disk.push",
        "`data pull` from the coordinator, relative to `cp`": "disk.pull",
    }
    return table(("", "measured"), [(what, _figure(f"data-store/{name}/ratio")) for what, name in transfers.items()])


def _gateway() -> str:
    def both(name: str) -> list[float]:
        return [_get(f"gateway/{operation}/{name}") for operation in ("encrypt", "decrypt")]

    return _measured(
        _row("Vault's calls per second, with 16 callers", min(both("vault_per_second"))),
        _row("with `reuse`: median latency, relative to Vault", max(both("latency_ratio")), "", Target(1)),
        _row("with `reuse`: rate with 16 callers, relative to Vault", min(both("rate_ratio")), "", _at_least(1)),
        _row("without: rate with 16 callers, relative to Vault", min(both("quorum_ratio")), "", _at_least(0.25)),
        _row("without: rate with 128 callers, relative to Vault", min(both("quorum_many_ratio")), "", _at_least(1)),
        _row("without: keys in batches of 1,000, relative to Vault", min(both("batch_ratio")), "", _at_least(1)),
    )


def _keys() -> str:
    rotating = _get("ceremonies/releases/p99_ratio")
    return _measured(
        _row("an owner's key request", _get("ceremonies/releases/quiet/p50_ms"), "ms"),
        _row("its 99th percentile during constant rotations, relative to none", rotating, "", Target(2)),
        _row("a rotation during these requests", _get("ceremonies/releases/rotation_p50_ms"), "ms"),
        _row("repair of 10,000 seeds by 16 custodians", _get("ceremonies/repair/repair_s"), "s", Target(10)),
        _row(
            "a custodian's keystore, for each old release", _get("years/keystore_bytes_per_old_release"), "B", Target(1)
        ),
        _row("its backup, for each old release", _get("years/backup_bytes_per_old_release"), "B", Target(1)),
        _row("a new custodian catches up with 100,000 releases", _get("years/start_seconds"), "s"),
        _row("the same with a million, relative to that", _get("years/start_ratio"), "", Target(1.2)),
    )


def _changes() -> str:
    def cells(what: str, step: str) -> Row:
        bounds = {"near": 100, "far_custodians": 300, "far_caller": 300}
        targets = {place: Target(bound if "revoke" in step else math.inf) for place, bound in bounds.items()}
        return what, *(target.cells(_get(f"changes/{step}/{place}_ms"), "ms")[0] for place, target in targets.items())

    steps = {
        "baseline": "floor",
        "`grant revoke`": "grant_revoke",
        "the operators' `revoke`, with up to 45 entries": "revoke",
        "the same with up to 90, after a reinstatement": "revoke_after_a_lift",
        "`grant create`": "grant",
    }
    columns = "", "all local", "distant custodians", "distant caller"
    return table(columns, [cells(what, step) for what, step in steps.items()])


def _coordinator() -> str:
    ratio = _get("capacity/coordinator_to_custodian")
    cores = _get("capacity/ten_thousand_workers/coordinator_cores_for_reports")
    return _measured(
        _row("releases to workers per second and core, computed from CPU time", _get(_RELEASE_RATE)),
        _row("CPU time for a worker's release, relative to a custodian's", ratio, "", Target(2)),
        _row("cores for the reports of 10,000 busy workers, computed", cores["worker_timeout_30"], "", Target(0.3)),
        _row("the same with `worker_timeout = 60`", cores["worker_timeout_60"], "", Target(0.3)),
        _row("cores for 10,000 idle workers, without gRPC", _get("capacity/idle_workers/coordinator_cores")),
        _row("1,000 workers: until all run", _get("fleet/seconds_until_all_run"), "s"),
        _row("1,000 workers: cores while all run", _get("fleet/coordinator_cores_while_all_run")),
        _row("1,000 workers: until all have delivered", _get("fleet/seconds_until_all_have_delivered"), "s"),
    )


def _fairness() -> str:
    return _measured(
        _row("a quiet owner's key request, alone", _get("fairness/alone_ms"), "ms"),
        _row("the same beside a busy owner, relative to that", _get("fairness/ratio"), "", Target(2)),
        _row("the busy owner's requests per second, alone", _get("fairness/busy_alone_per_second")),
        _row("the same beside the quiet owner", _get("fairness/busy_beside_per_second")),
    )


def _growth() -> str:
    def cells(what: str, name: str, bound: float | None) -> Row:
        unit = name.rpartition("_")[2]
        ratio = _row("", _get(f"growth/{name}/ratio"), "", Target(bound) if bound else None)[1:]
        return what, _figure(f"growth/{name}/a_tenth", unit), _figure(f"growth/{name}/all", unit), *ratio

    rows = [
        cells("start of a custodian", "custodian_start_s", 2),
        cells("start of the coordinator", "coordinator_start_s", 2),
        cells("key request", "release_ms", 1.33),
        cells("`submit`", "submit_ms", 1.33),
        cells("list of jobs", "list_jobs_ms", 1.33),
        cells("status", "status_ms", 1.33),
        cells("revocation of 1,000 and of 10,000 workers", "revocation_s", None),
    ]
    return table(("", "a tenth", "all", "ratio", "target"), rows)


def _large_clusters() -> str:
    return _measured(
        _row("status with 10,000 grants and services", _get("status/status_ms") / 1000, "s", Target(1)),
        _row("after a start, until custodians have evaluated all of them", _get("status/first_s"), "s"),
        _row("rebuilding a lost job database with 1,000 data sets", _get("rebuild/1000/rebuild/seconds"), "s"),
        _row("the same with 10,000", _get("rebuild/10000/rebuild/seconds"), "s"),
    )


def _memory() -> str:
    return _measured(
        _row("an idle custodian", _get("memory/custodian/rss_mib"), "MiB", Target(90)),
        _row("an idle coordinator", _get("memory/coordinator/rss_mib"), "MiB"),
        _row("the coordinator, rebuilding 10,000 data sets", _get("rebuild/10000/rebuild/memory_mib"), "MiB"),
        _row("an idle worker", _get("memory/worker/rss_mib"), "MiB"),
        _row("a worker's peak while it streams", _get("streaming-link/worker_peak_mib/after"), "MiB"),
        _row("a service's agent", _get("agent/resident_mib"), "MiB"),
        _row("its peak while it loads data", _get("agent/peak_while_loading_mib"), "MiB"),
        _row("an idle gateway", _get("gateway/memory/idle_mib"), "MiB"),
        _row("its peak, with a flood of the largest requests", _get("gateway/memory/peak_mib"), "MiB", Target(150)),
    )


def _roles() -> str:
    def cell(figures: dict[str, Any], role: str) -> str:
        if role not in figures:
            return ""
        rate = "" if role == "postgresql" else f": {_amount(figures[role]['per_second'])} a second"
        return _amount(figures[role]["cpu_ms"], "ms") + rate

    operations = {
        "an owner's key request, alone": "key_request/alone",
        "the same, 32 at a time": "key_request/32_at_a_time",
        "a release to a worker with new evidence, alone": "renewal/alone",
        "the same, 16 at a time": "renewal/16_at_a_time",
        "a busy worker's report": "report",
    }
    roles = "caller", "coordinator", "custodian", "postgresql"
    rows = [(what, *(cell(_get(f"capacity/{path}"), role) for role in roles)) for what, path in operations.items()]
    return table(("", "caller", "coordinator", "each custodian", "PostgreSQL"), rows)


def _failover() -> str:
    def cells(what: str, name: str) -> Row:
        last_error = _get(f"failover/{name}/last_error_s")
        errors = Target(15).cells(last_error, "s")[0] if last_error else "no error"
        return what, errors, Target(10).cells(_get(f"failover/{name}/longest_call_s"), "s")[0]

    failures = {
        "the coordinator loses its custodians": "custodians_cut",
        "the custodians fall silent": "custodians_silent",
        "the coordinator loses its database": "database_cut",
        "the database falls silent": "database_silent",
        "the link to the clients falls silent": "callers_silent",
        "only their requests are lost": "requests_lost",
        "only the answers are lost": "answers_lost",
    }
    columns = "", "last error (target: at most 15 s)", "longest call (target: at most 10 s)"
    return table(columns, [cells(what, name) for what, name in failures.items()])


def _two_coordinators() -> str:
    def cells(what: str, name: str, alone: str) -> Row:
        both = _get(f"capacity/two_coordinators/{name}")
        each = max(both[role]["cpu_ms"] for role in ("coordinator", "second_coordinator"))
        return what, _amount(each, "ms"), _amount(_get(f"capacity/{alone}/coordinator/cpu_ms") / each)

    rows = [
        cells("an owner's key request", "key_request", "key_request/32_at_a_time"),
        cells("a release to a worker", "renewal", "renewal/16_at_a_time"),
        cells("a busy worker's report", "report", "report"),
    ]
    return table(("", "each of two, with half of the calls", "rate, to that of one"), rows)


_PAGES = {
    "README.md": (_headlines,),
    "docs/guides/operator/capacity.md": (_roles, _two_coordinators),
    "docs/performance.md": (
        _run,
        _commands,
        _round_trips,
        _executors,
        _long_loops,
        _jobs,
        _weights,
        _outputs,
        _streaming,
        _transfers,
        _gateway,
        _keys,
        _changes,
        _coordinator,
        _fairness,
        _failover,
        _growth,
        _large_clusters,
        _memory,
    ),
}


def pages() -> dict[Path, str]:
    texts = {}
    for page, tables in _PAGES.items():
        text = (ROOT / page).read_text("utf-8")
        for make in tables:
            text = with_table(text, make.__name__.lstrip("_"), _SOURCE, make())
        texts[ROOT / page] = text
    return texts
