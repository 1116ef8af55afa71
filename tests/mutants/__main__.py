"""Removes each security check in turn, and fails unless `make test` notices. Results are kept in build/mutants.json."""

from __future__ import annotations

import argparse
import importlib
import os
import pkgutil
import sys
import time
from pathlib import Path

from tests.mutants.checks import Check, Instrumenting, Switch
from tests.mutants.process import FileProcess
from tests.mutants.results import Results
from tests.mutants.search import search
from tests.tiers import has_quick_tests

TARGETS = (
    "keyquorum_custodian.decide",
    "keyquorum_custodian.keys.seeds",
    # the gate
    "keyquorum_custodian.release",
    # ceremonies
    "keyquorum_core.ceremony",
    "keyquorum_custodian.ceremonies",
    # the acceptance of changes
    "keyquorum_core.changes",
    "keyquorum_core.migration.epoch_lists",
    "keyquorum_core.migration.revocation_lists",
    "keyquorum_custodian.transitions",
    "keyquorum_custodian.trust",
    "keyquorum_custodian.migration",
    # the verification of results
    "keyquorum.jobs.outcomes.results",
    "keyquorum.jobs.outcomes.verify",
    "keyquorum_core.release.answers",
    # attestation
    "keyquorum_core.attestation",
    # signatures
    "keyquorum_core.crypto.signing",
    "keyquorum_core.crypto.signed_record",
    "keyquorum_core.crypto.delegate",
    "keyquorum_core.ledger.cosignatures",
    "keyquorum_core.ledger.log_keys",
    "keyquorum_core.ledger.log_trust",
    "keyquorum_core.ledger.verifier_keys",
    "keyquorum_core.ledger.witness_keys",
    # the custodian's ledger
    "keyquorum_custodian.ledger",
    # the coordinator's access checks
    "keyquorum_coordinator.api.access",
    "keyquorum_coordinator.api.requests.jobs",
    "keyquorum_coordinator.api.requests.workers",
    "keyquorum_coordinator.api.acting",
)
# Switches work only in the test's own process. The other folders test clusters of processes.
_FOLDERS = ("tests/unit", "tests/adversarial", "tests/integration", "tests/migration")


def _load_checks(switch: Switch) -> list[Check]:
    finder = Instrumenting(TARGETS, switch)
    sys.meta_path.insert(0, finder)
    for target in TARGETS:
        package = importlib.import_module(target)
        for module in pkgutil.walk_packages(getattr(package, "__path__", []), f"{target}."):
            importlib.import_module(module.name)
    assert len({check.id for check in finder.checks}) == len(finder.checks), "two checks have one id"
    return sorted(finder.checks, key=lambda check: (check.path, check.line))


def _test_files(results: Results, with_slow: bool) -> list[Path]:
    """The search ends when it can. So the files that noticed a check before come first, and then the cheap folders."""
    useful = {each["file"] for each in results.noticed.values()}
    files = [file for folder in _FOLDERS for file in sorted(Path(folder).rglob("test_*.py"))]
    files = [file for file in files if with_slow or str(file) in useful or has_quick_tests(file)]
    return sorted(files, key=lambda file: str(file) not in useful)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.mutants", description=__doc__)
    parser.add_argument("sources", nargs="*", type=Path, help="only the checks in these files or folders")
    parser.add_argument("--match", default="", help="run only tests whose names match this regular expression")
    parser.add_argument("--tests", nargs="*", type=Path, help="search only these test files")
    parser.add_argument("--slow", action="store_true", help="search the slow tests too, for one to mark as quick")
    arguments = parser.parse_args()
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    started, switch = time.monotonic(), Switch()
    checks = _load_checks(switch)
    results = Results(Path("build/mutants.json"), checks)
    results.files = {name: entry for name, entry in results.files.items() if Path(name).exists()}
    if arguments.sources:
        checks = [each for each in checks if any(each.path.is_relative_to(p.resolve()) for p in arguments.sources)]
    if not checks:
        parser.error("these files have no checks")
    wanted = [check for check in checks if not check.excuse]
    # Most forks need these modules, and the vendor's RSA keys, which take seconds to make.
    importlib.import_module("tests.support.bed.cluster")
    importlib.import_module("tests.support.vendor").development_vendor()

    for file in _test_files(results, arguments.slow) if arguments.tests is None else arguments.tests:
        left = sum(not results.is_noticed(check) for check in wanted)
        # A file that noticed a check is always looked at, because it may have lost that test.
        if left or any(each["file"] == str(file) for each in results.noticed.values()):
            print(f"{time.monotonic() - started:5.0f} s, {left:3} checks left: {file}", flush=True)
            process = FileProcess(file, switch, with_slow=arguments.slow)
            for test in search(file, wanted, process, results, arguments.match):
                print(f"    not used, because it fails with all checks in place: {test}")

    surviving = [check for check in wanted if not results.is_noticed(check)]
    fired = {check for entry in results.files.values() for run in entry["runs"].values() for check in run["fired"]}
    for check in surviving:
        why = "tests pass without it" if check.id in fired else "no test makes it refuse"
        print(f"{os.path.relpath(check.path)}:{check.line}: {why}: {check.text[:100]}")
    print(
        f"{len(checks)} checks: {len(wanted) - len(surviving)} noticed, {len(checks) - len(wanted)} redundant,"
        f" {len(surviving)} not noticed; {time.monotonic() - started:.0f} s"
    )
    return 1 if surviving else 0


if __name__ == "__main__":
    sys.exit(main())
