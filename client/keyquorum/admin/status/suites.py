"""Finds the keys whose suite is withdrawn. They stop loading when liboqs drops their outer algorithm."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from keyquorum.admin.status.health import KeyHealth
from keyquorum.cluster.files.keyfiles import read_public_keys
from keyquorum_core.crypto.hpke import suite_of
from keyquorum_core.crypto.suite_choice import replacement, why_withdrawn
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.roster_entries import RosterCustodian
from keyquorum_runtime.readiness.findings import Finding

_WHEN: Final = "before any machine upgrades liboqs (docs/guides/setup/liboqs.md)"


def suites_of_key_files(key_files: Iterable[Path]) -> dict[str, str]:
    """The suites by their owners' names, as far as public files are beside these. It needs no passphrase."""
    suites = {}
    for path in key_files:
        with suppress(KeyquorumError):
            public = read_public_keys(path.with_name(path.name.removesuffix(".key.json") + ".pub.json"))
            suites[public.name] = suite_of(public.hpke)
    return suites


def withdrawn_suite_findings(
    keys: Iterable[KeyHealth], custodians: Iterable[RosterCustodian], own_suites: Mapping[str, str]
) -> Iterator[Finding]:
    """One finding for each of the cluster's keys, custodians and own key files that must migrate."""
    kept = [(key.key_id, key.record.suite, key.verified) for key in keys if key.record and key.state != "destroyed"]
    withdrawn = {key_id: (suite, verified) for key_id, suite, verified in kept if why_withdrawn(suite)}
    for key_id, (suite, verified) in sorted(withdrawn.items()):
        step = f"An operator begins with: keyquorum key create NEW --suite {replacement(suite)}"
        text = f"{why_withdrawn(suite)}. Its owners must migrate their data {_WHEN}. {step}"
        yield Finding(False, f"suite of {key_id}", text, verified=verified)
    for custodian in custodians:
        if why := why_withdrawn(suite_of(custodian.hpke)):
            text = f"{why}. Its admin must run `keyquorum-custodian rekey` {_WHEN}"
            yield Finding(False, f"own key of {custodian.id}", text, verified=True)
    for name, suite in own_suites.items():
        if why := why_withdrawn(suite):
            step = f"keyquorum identity create NAME --suite {replacement(suite)}"
            text = f"{why}. Migrate to a new identity {_WHEN}: {step}"
            yield Finding(False, f"key file of {name}", text, verified=True)
