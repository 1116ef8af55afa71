"""Measures the time of a policy decision with 200 policies, and compares it with plain Cedar calls.

- ``empty_call``, the floor: Cedar decides about an empty request without policies. No decision through ``cedarpy`` can
  be faster.
- ``whole_set``, the peer: Cedar gets all policies, already parsed, and the whole request. A decision would take this
  long if the policy engine did not select the relevant policies.

All are measured in the same rounds, and the best round counts, so that other work on the machine affects them equally.

There are two sets of policies. ``controls`` has 200 policies compiled from a controls matrix. ``unsliceable`` has 200
forbids that all concern every release, so that none can be left out: the worst case. ``first`` is the engine's decision
about a new job.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from itertools import count
from pathlib import Path

import cedarpy

from keyquorum_core.policy.engine import PolicyEngine, ask
from keyquorum_core.policy.facts import DecidingRole, JobFacts, PolicyRequest, QuorumFacts, WorkerFacts
from keyquorum_core.policy.policies import PolicySet, handle, load_policies
from keyquorum_core.policy.requests import Situation

POLICIES = 200
ROUNDS = 60
CALLS = 25
_RELEASE = 'principal is Worker, action == Action::"release", resource'
_OWNER = "principal is Owner"
_WORKER = WorkerFacts("sev-snp:01", "eu", "acme", ("sev-snp",), tcb={"sev-snp.microcode": 213})
_SITUATION = Situation(DecidingRole("custodian", "ch-1", "CH"), QuorumFacts(3, 2), 1_800_000_000)
_NUMBERS = count()


def controls() -> PolicySet:
    """Makes policies like those of ``keyquorum policy controls compile``.

    Each classification has a permit for each way to release a key, and a forbid for each control. There are as many
    classifications as the number of policies needs.
    """
    out: list[str] = []
    for number in count():
        name = f"class-{number}"
        this = f'resource.classification == "{name}"'
        both = 'action in [Action::"submit", Action::"release"]'
        out += [
            f'@id("{name}.submit") permit ({_OWNER}, action == Action::"submit", resource) when {{ {this} }};',
            f'@id("{name}.open") permit ({_OWNER}, action == Action::"release", resource) when {{ {this} }};',
            f'@id("{name}.release") permit ({_RELEASE}) when {{ {this} }};',
            f'@id("{name}.region") forbid ({_RELEASE}) when {{ {this} }}'
            ' unless { ["eu", "DE"].contains(principal.region) };',
            f'@id("{name}.provider") forbid ({_RELEASE}) when {{ {this} }}'
            ' unless { ["acme"].contains(principal.provider) };',
            f'@id("{name}.evidence") forbid ({_RELEASE}) when {{ {this} }}'
            ' unless { principal.evidence.containsAll(["sev-snp"]) };',
            f'@id("{name}.tcb") forbid ({_RELEASE}) when {{ {this} }}'
            ' unless { principal.hasTag("sev-snp.microcode") && principal.getTag("sev-snp.microcode") >= 209 };',
            f'@id("{name}.lifetime") forbid (principal, {both}, resource) when {{ {this} }}'
            " unless { resource.lifetime_seconds <= 2592000 };",
        ]
        if len(out) >= POLICIES:
            return load_policies({"controls.cedar": "\n".join(out[:POLICIES])})
    raise AssertionError


def unsliceable() -> PolicySet:
    forbids = [
        f'@id("f{number}") forbid ({_RELEASE}) when {{ resource.lifetime_seconds > {3_000_000 + number} }};'
        for number in range(POLICIES - 1)
    ]
    return load_policies({"all.cedar": "\n".join([f'@id("p") permit ({_RELEASE});', *forbids])})


def request() -> PolicyRequest:
    """Makes a request to release the key of a new job."""
    number = next(_NUMBERS)
    job = JobFacts(
        f"job-{number}",
        "alice",
        "class-7",
        regions=("eu",),
        evidence_types=("sev-snp",),
        lifetime_seconds=number % 2_000_000 + 1,
    )
    return _SITUATION.release(job, _WORKER, logged=True)


def measure(scratch: Path) -> dict[str, object]:
    nothing = cedarpy.PolicySet.from_str("")
    no_entities = cedarpy.Entities.from_json_str("[]")
    bare = {
        "principal": {"type": "Worker", "id": "w"},
        "action": {"type": "Action", "id": "release"},
        "resource": {"type": "Job", "id": "j"},
        "context": {},
    }
    out: dict[str, object] = {"policies": POLICIES}
    for name, make in (("controls", controls), ("unsliceable", unsliceable)):
        policies = make()
        engine = PolicyEngine(policies, bundle_digest="ab" * 32, bundle_version=1)
        whole = handle(policies.policies)
        assert engine.decide(request()).permitted
        cases: dict[str, Callable[[PolicyRequest], object]] = {
            "empty_call_us": lambda _: cedarpy.is_authorized(bare, nothing, no_entities),
            "whole_set_us": lambda asked, whole=whole: ask(whole, asked, None),  # type: ignore[misc]
            "first_us": engine.decide,
        }
        best = dict.fromkeys(cases, float("inf"))
        for _ in range(ROUNDS):
            for case, call in cases.items():
                asked = [request() for _ in range(CALLS)]
                started = time.perf_counter()
                for each in asked:
                    call(each)
                best[case] = min(best[case], (time.perf_counter() - started) / CALLS * 1e6)
        figures: dict[str, object] = {case: round(value, 1) for case, value in best.items()}
        figures["first_over_empty_call"] = round(best["first_us"] / best["empty_call_us"], 2)
        figures["first_over_whole_set"] = round(best["first_us"] / best["whole_set_us"], 3)
        out[name] = figures
    return out
