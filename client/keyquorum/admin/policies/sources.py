"""Reads policies in each of their forms, and signs them.

A command that takes policies accepts a folder with ``*.cedar`` files, one such file, a ``controls.yaml``, a signed
bundle, or the name of a set that comes with keyquorum. A bundle's signatures are *not* verified here. The custodian or
coordinator that uses the bundle verifies them, because it knows the operators.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from importlib.resources import files
from pathlib import Path

from keyquorum.admin.documents.lineage import NO_LINEAGE, Lineage
from keyquorum.cluster.files.documents import load_document
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import MalformedError, Reason, StateError, UnavailableError
from keyquorum_core.offline.policy.controls import Controls, read_controls
from keyquorum_core.offline.policy.controls_cedar import compile_controls
from keyquorum_core.offline.policy.scenarios import Scenario, read_scenarios
from keyquorum_core.operators.bulletin import (
    MAX_BULLETIN_ENVELOPE,
    Bulletin,
    BulletinKind,
    peek_bulletin,
    sign_bulletin,
)
from keyquorum_core.policy.bundle import POLICY_KIND, PolicyBundle
from keyquorum_core.policy.engine import PolicyEngine
from keyquorum_core.policy.facts import encode
from keyquorum_core.policy.lists import LIST_KINDS
from keyquorum_core.policy.policies import MAX_TEXT, PolicySet, load_policies
from keyquorum_core.policy.spelling import normalise_list, require_effective
from keyquorum_runtime.disk.files import read_bytes

SETS = ("export-controlled", "research-open", "residency-eu")
BUNDLE = BulletinKind(POLICY_KIND, lambda bulletin: PolicyBundle.read(bulletin.body))
"""A policy bundle for any custodian or the coordinator."""
_HERE = "keyquorum.admin.policies.sets"


@dataclass(frozen=True, slots=True)
class PolicySource:
    """Valid policies and their origin. ``custodians`` are those that a signed bundle names, else empty."""

    name: str
    files: Mapping[str, str]
    policies: PolicySet
    custodians: tuple[str, ...] = ()
    version: int = 1
    digest: str = ""

    def engine(self) -> PolicyEngine:
        return PolicyEngine(self.policies, bundle_digest=self.digest, bundle_version=self.version)


def shipped(name: str, suffix: str = ".yaml") -> bytes:
    """Read a file of a set that comes with keyquorum. Raises :class:`StateError` (``NOT_FOUND``)."""
    if name not in SETS:
        raise StateError(Reason.NOT_FOUND, "unknown set of controls", expected=", ".join(SETS), actual=name[:64])
    return files(_HERE).joinpath(name + suffix).read_bytes()


def load_controls(where: str) -> Controls:
    """Read a ``controls.yaml``, or the controls of a shipped set by its name. Raises :class:`MalformedError`,
    ``NOT_FOUND``."""
    data = shipped(where) if where in SETS else read_bytes(Path(where), "controls")
    return read_controls(load_document(data, f"controls {where}"))


def compile_set(where: str) -> dict[str, str]:
    """Compile controls to policy files. The files are loaded once to check that they are valid."""
    out = compile_controls(load_controls(where))
    load_policies(out)
    return out


def load_scenarios(path: Path) -> tuple[Scenario, ...]:
    return read_scenarios(load_document(read_bytes(path, "scenario table"), f"scenario table {path.name}"))


def set_scenarios(name: str) -> tuple[Scenario, ...]:
    """The scenarios of a shipped set."""
    return read_scenarios(load_document(shipped(name, ".scenarios.yaml"), f"the scenarios of {name}"))


def load_source(where: str) -> PolicySource:
    """Read policies in any form that this module's description lists. Raises :class:`MalformedError` (``POLICY`` …),
    ``NOT_FOUND``."""
    path = Path(where)
    if where in SETS or path.suffix in (".yaml", ".yml"):
        return _source(where, compile_set(where))
    if path.is_dir():
        found = sorted(path.glob("*.cedar"))
        if not found:
            raise UnavailableError(Reason.NOT_FOUND, f"{path} contains no policies", expected="files *.cedar")
        return _source(where, {each.name: _text(each) for each in found})
    if path.suffix == ".cedar":
        return _source(where, {path.name: _text(path)})
    bulletin = peek_bulletin(read_bytes(path, "policies", max_bytes=MAX_BULLETIN_ENVELOPE))
    if bulletin.kind != POLICY_KIND:
        raise MalformedError(
            Reason.POLICY, f"{path} is not a policy bundle", expected=POLICY_KIND, actual=bulletin.kind
        )
    bundle = PolicyBundle.read(bulletin.body)
    return PolicySource(where, bundle.files, bundle.policies, bundle.custodians, bulletin.version, bulletin.digest)


def _source(where: str, texts: Mapping[str, str]) -> PolicySource:
    digest = hashlib.sha256(encode(dict(texts)).encode()).hexdigest()
    return PolicySource(where, texts, load_policies(texts), digest=digest)


def _text(path: Path) -> str:
    try:
        return read_bytes(path, "policy file", max_bytes=MAX_TEXT).decode("utf-8")
    except UnicodeDecodeError:
        raise MalformedError(Reason.MALFORMED, f"{path} is not UTF-8 text") from None


def sign_policy(
    source: PolicySource,
    signers: Iterable[Identity],
    *,
    cluster: str,
    custodians: Iterable[str],
    version: int,
    now: int,
    days: float,
    lineage: Lineage = NO_LINEAGE,
) -> bytes:
    """Sign a bundle of these policies for these custodians. Without custodians, it is for the coordinator."""
    require_effective(source.policies)
    ids = tuple(custodians)
    bundle = PolicyBundle.make("custodian" if ids else "coordinator", ids, source.files)
    made = Bulletin(cluster, POLICY_KIND, version, now, now + round(days * 86400), bundle.body())
    return sign_bulletin(lineage.place(made), signers)


def sign_list(
    name: str,
    path: Path,
    signers: Iterable[Identity],
    *,
    cluster: str,
    version: int,
    now: int,
    days: float,
    lineage: Lineage = NO_LINEAGE,
) -> bytes:
    """Sign a list (``export`` or ``sanctions``) with the entries in a YAML or JSON file."""
    if name not in LIST_KINDS:
        raise MalformedError(
            Reason.MALFORMED, "unknown kind of list", expected=" or ".join(LIST_KINDS), actual=name[:32]
        )
    document = load_document(read_bytes(path, "list"), f"list {path.name}")
    if not isinstance(document, Mapping):
        raise MalformedError(Reason.MALFORMED, f"{path.name} is not an object", expected="object with 'entries'")
    found = normalise_list(document, version)
    made = Bulletin(cluster, LIST_KINDS[name], version, now, now + round(days * 86400), found.body())
    return sign_bulletin(lineage.place(made), signers)
