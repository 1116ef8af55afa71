"""Writes the tables of the auditor's guide to the trusted code: its sizes, and everything that ``decide`` is given.

The interfaces are read from the source. The generator fails if one of them has no entry here, or if an entry names
code that does not exist.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from scripts.reference.markdown import ROOT, table, with_table

_SOURCE = "scripts/reference/trusted_code.py"
_PAGE = ROOT / "docs/guides/auditor/code.md"
_CUSTODIAN = ROOT / "custodian/keyquorum_custodian"


class Part(NamedTuple):
    """A question, and the files, folders or patterns that answer it. ``core/x`` stands for ``keyquorum_core/x``."""

    question: str
    paths: str


class Dependency(NamedTuple):
    """What an interface provides. ``implementations`` has ``FILE:NAME`` for each, relative to the custodian."""

    provides: str
    implementations: str


_READING_ORDER = (
    Part("Which ledger states and documents apply at a given moment? Begin at `views.py`", "custodian/decide/*.py"),
    Part("Which changes are valid, and what do they set?", "core/changes"),
    Part("Which of the operators' revocations apply?", "custodian/decide/revocations.py core/revocations.py"),
    Part("When is a new roster committed, or a successor ledger accepted?", "custodian/decide/transitions"),
    Part("Which identity holds an owner's name?", "custodian/decide/owners"),
    Part("When is a share released? Begin at `CHECKS` in `checks.py`", "custodian/decide/release"),
    Part("When does a custodian hand over a seed, or consent to a ceremony?", "custodian/decide/ceremonies"),
    Part("What does a permit allow?", "custodian/keys/seeds.py"),
)

_FOUNDATIONS = (
    Part("How do shares make a key, and who is a quorum?", "core/derivation.py core/quorum.py core/commit_quorums.py"),
    Part("Which bytes are signed, and by whom?", "core/encoding core/crypto core/operators"),
    Part(
        "Why do all custodians see one history, and how are entries read and committed?",
        "core/ledger custodian/ledger custodian/transitions",
    ),
    Part(
        "How are documents accepted, shares recorded, and ceremony messages checked?",
        "custodian/trust custodian/release custodian/ceremonies custodian/keys"
        " core/release core/datasets core/ceremony",
    ),
    Part(
        "What does a backup reveal, and to whom? The admin controls backups, so they need no permit",
        "core/backup core/recovery custodian/backup",
    ),
    Part(
        "Which machine and job is acceptable? Skip the vendors that you do not use",
        "core/attestation core/policy core/job",
    ),
    Part("How does the state of releases 0.1 to 0.3 enter the ledger?", "core/migration custodian/migration"),
    Part(
        "What is stored on disk, and who can call the custodian?", "custodian/keystore custodian/node custodian/server"
    ),
)

_PROTOCOLS = {
    "ChangeLog": Dependency(
        "the valid changes that the custodian has read, and how many are committed", "ledger/changes.py:LedgerChanges"
    ),
    "OperatorDocuments": Dependency(
        "the versions of the operators' documents, and a time that never goes back", "trust/bulletins.py:Bulletins"
    ),
    "Epoch": Dependency(
        "what an epoch's verified certificate says",
        "keys/verified_epochs.py:EpochCertificateFacts keys/epochs.py:HeldEpoch",
    ),
    "EpochWithSeeds": Dependency("the state of an epoch whose seeds the custodian holds", "keys/epochs.py:HeldEpoch"),
    "HeldEpochs": Dependency("all epochs that the custodian holds", "keys/epochs.py:EpochsInUse"),
    "RestoreStatus": Dependency(
        "whether a restored custodian may act, and for which epochs", "keystore/restore_state.py:RestoreState"
    ),
    "Admin": Dependency(
        "which ceremonies the admin has made automatic, and what it has approved", "trust/approvals.py:AdminApprovals"
    ),
    "Offload": Dependency(
        "runs slow parsers, on another thread or directly", "offload.py:WorkThread offload.py:on_the_spot"
    ),
    "Hashing": Dependency(
        "whether the hardware module can hash seeds for a rotation", "keystore/sealing/token_seeds.py:TokenSeeds"
    ),
    "KeystoreRecords": Dependency(
        "the stored epochs, ceremonies, approvals and rosters, without secrets", "keystore/store.py:Keystore"
    ),
    "CertificateVerifier": Dependency(
        "verifies epoch certificates against the accepted rosters", "keys/certificates.py:Certificates"
    ),
    "OwnerFiles": Dependency("the identity that each owner's file has", "trust/owners.py:Owners"),
    "JoinRequests": Dependency(
        "the identities in the join requests that the custodian has seen", "trust/holders.py:RequestIdentities"
    ),
    "AddedByAdmin": Dependency(
        "reads and records the identity to which the admin last gave a name", "trust/added_owners.py:AddedOwners"
    ),
    "AcceptedCheckpoints": Dependency(
        "verifies that an entry is in a recently cosigned, completely read ledger", "ledger/witness.py:Witness"
    ),
    "OldRevocations": Dependency(
        "the grants and services that owners revoked outside the ledger", "migration/revoked_grants.py:RevokedGrants"
    ),
    "DataEpochs": Dependency(
        "the epoch of a data set's header, if it is still in use", "keys/data_epochs.py:DataEpochFinder"
    ),
    "Appraiser": Dependency("verifies a worker's attestation evidence", "release/appraisals.py:Appraisals"),
    "QuarantineList": Dependency("the quarantined workers and hardware", "release/quarantine.py:Quarantine"),
    "ReadingProgress": Dependency("how many ledger entries are read and committed", "ledger/reader.py:EntryReader"),
    "ShareRequest": Dependency("the unverified bytes of a request", "release/gate.py:ReleaseRequest"),
}

_ABSTRACT_CLASSES = {
    "StartRule": Dependency(
        "past releases, and the ledger's size at the end of each grace period", "release/job_starts.py:JobStarts"
    ),
    "LeaseRule": Dependency("stores leases, and quarantines workers", "release/leases.py:Leases"),
    "RunRule": Dependency("the runs of each grant that the ledger contains", "ledger/runs.py:Runs"),
}

_IS_CURRENT = Dependency(
    "requires a ledger that is completely read and recently cosigned", "ledger/reader.py:EntryReader.require_current"
)
_ROSTER_LOG = "transitions/commits.py:LedgerCommits._roster_log"
_RECOLLECTION = "transitions/retained_changes.py:RetainedChanges._is_superseded"
_CALLABLES = {
    "ChangeLog.retained": Dependency(
        "the entries that are retained from lost logs",
        "transitions/retained_changes.py:RetainedChanges._still_retained",
    ),
    "Versions.is_older": Dependency(
        "whether a change precedes an installed document", "trust/ledger_documents.py:LedgerDocuments._is_older"
    ),
    "Versions.skipped": Dependency(
        "the committed changes between two versions", "trust/ledger_documents.py:LedgerDocuments._between"
    ),
    "RevocationChecks.require_known": Dependency(
        "requires that no list of revocations can be missing", "migration/older_list.py:OlderList.require_known"
    ),
    "RevocationChecks.on_revoked": Dependency("revokes the leases of revoked subjects", "release/leases.py:Leases.end"),
    "RosterEntry.voters_of": Dependency("the voters of a roster in the log", "transitions/commits.py:LedgerCommits"),
    "RosterLog.declaration": Dependency("the topic of a custodian's commit declaration", _ROSTER_LOG),
    "RosterLog.has_change": Dependency("whether the log has a change in a topic", _ROSTER_LOG),
    "RosterLog.has_or_retains_change": Dependency("the same, including retained changes", _ROSTER_LOG),
    "Observer.has_signed_handover": Dependency(
        "whether this custodian has signed a handover to its new keys", "transitions/rosters.py:has_signed_handover"
    ),
    "Recollection.is_in_another_log": Dependency("whether another log contains a change", _RECOLLECTION),
    "Recollection.came_before": Dependency("the order of two changes in another log", _RECOLLECTION),
    "Recollection.epoch_state": Dependency(
        "the stored state of an epoch", "transitions/retained_changes.py:RetainedChanges._epoch_state"
    ),
    "TransferVouching.revocations": Dependency(
        "the revocations that apply now", "decide/revocations.py:RevocationChecks.current"
    ),
    "TeamMembers.require_signer": Dependency(
        "requires that a signer is not revoked", "decide/revocations.py:RevocationChecks.require_signer"
    ),
    "CustodianState.has_answered": Dependency(
        "whether a release is already recorded", "keystore/store.py:Keystore.has_release"
    ),
    "CustodianState.require_current": _IS_CURRENT,
    "CustodianState.require_confirmed": Dependency(
        "requires that the ledger contains or has imported an epoch",
        "migration/old_epochs.py:OlderEpochs.require_confirmed",
    ),
    "Checks.drill": Dependency("can refuse the release of a canary key in a drill", "canary.py:Canary.at_gate"),
    "DelegateChecks.own_key": Dependency(
        "the private key that decrypts a workload's token", "keystore/store.py:Keystore.recipient"
    ),
    "DelegateChecks.fetched": Dependency(
        "the newest verified keys of a token issuer", "trust/issuer_keys.py:RetainedIssuerKeys.of"
    ),
    "Approvers.identity_of": Dependency("an approver's own identity", "decide/owners/control.py:NameControl.person"),
    "CeremonyFacts.clock": Dependency("the time on the custodian's clock", "node/parts.py:CustodianParts"),
    "CeremonyFacts.needing": Dependency(
        "the owners whose data notices depend on an epoch", "trust/data_notices.py:needing"
    ),
    "CeremonyFacts.require_current": _IS_CURRENT,
    "CeremonyFacts.require_roster": Dependency(
        "requires a roster that is neither expired nor revoked", "release/gate.py:Gate.require_roster"
    ),
    "CeremonyFacts.require_policy": Dependency(
        "requires a valid policy that is not revoked", "decide/release/checks.py:Checks.require_policy"
    ),
}


def _files(pattern: str) -> set[Path]:
    package, _, name = pattern.partition("/")
    matches = list((ROOT / package / f"keyquorum_{package}").glob(name))
    if not matches:
        raise SystemExit(f"{_SOURCE} names {pattern}, which does not exist")
    return {file for match in matches for file in (match.rglob("*.py") if match.is_dir() else [match])}


def _cells(part: Part) -> tuple[str, str, str]:
    """The question, the paths and the number of lines, which is rounded so that small edits rarely change it."""
    patterns = part.paths.split()
    files = {file for pattern in patterns for file in _files(pattern)}
    lines = sum(len(file.read_text("utf-8").splitlines()) for file in files)
    step = 200 if lines < 3000 else 500 if lines < 10_000 else 1000
    code = ", ".join(f"`keyquorum_{pattern}`" for pattern in patterns)
    return part.question, code, f"{max(1, round(lines / step)) * step:,}"


def _callables_of(declaration: ast.ClassDef, module: ast.Module) -> Iterator[str]:
    """The fields of a class, and the arguments of its constructor, that take a function."""
    callable_types = {"Callable"}
    for statement in module.body:
        if isinstance(statement, ast.Assign) and ast.unparse(statement.value).startswith("Callable["):
            callable_types.add(ast.unparse(statement.targets[0]))

    def is_callable(annotation: ast.expr) -> bool:
        return any(isinstance(node, ast.Name) and node.id in callable_types for node in ast.walk(annotation))

    for member in declaration.body:
        if isinstance(member, ast.AnnAssign) and is_callable(member.annotation):
            yield ast.unparse(member.target)
        elif isinstance(member, ast.FunctionDef) and member.name == "__init__":
            for argument in (*member.args.args, *member.args.kwonlyargs):
                if argument.annotation is not None and is_callable(argument.annotation):
                    yield argument.arg


class Interfaces(NamedTuple):
    """The interfaces that a package declares. Each name maps to the file that declares it."""

    protocols: dict[str, str]
    abstract_classes: dict[str, str]
    callables: dict[str, str]


def interfaces_of(package: Path) -> Interfaces:
    interfaces = Interfaces({}, {}, {})
    for file in sorted(package.rglob("*.py")):
        module = ast.parse(file.read_text("utf-8"))
        place = file.relative_to(package).as_posix()
        for declaration in (node for node in ast.walk(module) if isinstance(node, ast.ClassDef)):
            bases = {ast.unparse(base).partition("[")[0].rpartition(".")[2] for base in declaration.bases}
            for base, declared in (("Protocol", interfaces.protocols), ("ABC", interfaces.abstract_classes)):
                if base in bases and declared.setdefault(declaration.name, place) != place:
                    raise SystemExit(f"{package.name} declares {declaration.name} twice")
            for name in _callables_of(declaration, module):
                interfaces.callables[f"{declaration.name}.{name}"] = place
    return interfaces


def _implementation(reference: str) -> str:
    file, _, name = reference.partition(":")
    path = _CUSTODIAN / file
    scope: Sequence[ast.stmt] = ast.parse(path.read_text("utf-8")).body if path.is_file() else []
    for part in name.split("."):
        definitions = (
            node for node in scope if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef)
        )
        definition = next((node for node in definitions if node.name == part), None)
        if definition is None:
            raise SystemExit(f"{_SOURCE} names {reference}, which does not exist")
        scope = definition.body
    return f"`{name}` in `{file}`"


def dependency_table(heading: str, declared: Mapping[str, str], entries: Mapping[str, Dependency]) -> str:
    if missing := declared.keys() - entries.keys():
        raise SystemExit(f"{_SOURCE} needs an entry for {', '.join(sorted(missing))}")
    if unknown := entries.keys() - declared.keys():
        raise SystemExit(f"{_SOURCE} has an entry for {', '.join(sorted(unknown))}, which `decide` does not declare")
    rows = (
        (
            f"`{name}` in `{declared[name]}`",
            entry.provides,
            ", ".join(map(_implementation, entry.implementations.split())),
        )
        for name, entry in entries.items()
    )
    return table((heading, "provides", "implementation"), rows)


def pages() -> dict[Path, str]:
    declared = interfaces_of(_CUSTODIAN / "decide")
    steps = ((str(number), *_cells(part)) for number, part in enumerate(_READING_ORDER, 1))
    tables = {
        "_READING_ORDER": table(("step", "question", "code", "lines"), steps),
        "_PROTOCOLS": dependency_table("protocol", declared.protocols, _PROTOCOLS),
        "_ABSTRACT_CLASSES": dependency_table("abstract class", declared.abstract_classes, _ABSTRACT_CLASSES),
        "_CALLABLES": dependency_table("callable", declared.callables, _CALLABLES),
        "_FOUNDATIONS": table(("question", "code", "lines"), map(_cells, _FOUNDATIONS)),
    }
    text = _PAGE.read_text("utf-8")
    for name, content in tables.items():
        text = with_table(text, name, _SOURCE, content)
    return {_PAGE: text}
