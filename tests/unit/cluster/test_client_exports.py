"""The public API changes only on purpose."""

from __future__ import annotations

import ast
import inspect
import subprocess
import sys
import typing
from functools import cache
from importlib import import_module
from pathlib import Path

import pytest

import keyquorum
from keyquorum.aio import AsyncClient
from keyquorum.sync import Client

pytestmark = pytest.mark.slow

NAMES = [
    "AgeRecipient",
    "ApprovalRecord",
    "AsyncCipher",
    "AsyncClient",
    "BackupCover",
    "BackupHealth",
    "CalendarEntry",
    "CeremonyRecord",
    "CertificateOffers",
    "Cipher",
    "CipherEpoch",
    "CipherState",
    "Client",
    "ClusterStatus",
    "CustodianHealth",
    "DataFile",
    "DataHeader",
    "DataKey",
    "DataSet",
    "DataSetHeader",
    "DataUse",
    "Delegate",
    "DelegationRecord",
    "Dependent",
    "DerivedKey",
    "DrillOutcome",
    "DrillReport",
    "DrillState",
    "Ended",
    "EpochUse",
    "EpochUser",
    "Expiry",
    "Finding",
    "FinishedDrill",
    "GpuHours",
    "GpuSpec",
    "GrantRecord",
    "HeldRevocations",
    "Job",
    "JobEvent",
    "JobExecutor",
    "JobFailedError",
    "JobFunction",
    "JobGpus",
    "KeyHealth",
    "KeyPolicy",
    "KeyRecord",
    "KeyquorumError",
    "MalformedError",
    "Manifest",
    "Migration",
    "MigrationItem",
    "OwnerRecord",
    "Principal",
    "Profile",
    "Progress",
    "ProgressCallback",
    "Prospect",
    "PublicIdentity",
    "Rank",
    "Reason",
    "RefusedError",
    "Resources",
    "Result",
    "ResultFiles",
    "ResultStatement",
    "RetiredEpoch",
    "Review",
    "ReviewItem",
    "Revocations",
    "Roster",
    "SealingKey",
    "Service",
    "ServiceRecord",
    "ShownFile",
    "Stage",
    "StateError",
    "SubmittedJob",
    "Telemetry",
    "TelemetryRecord",
    "TransferRecord",
    "UnavailableError",
    "WorkerInfo",
    "WrappedKey",
    "__version__",
    "aio",
    "connect",
    "derived_key_id",
    "job",
    "load_profile",
    "seal",
]
METHODS = [
    *("order_transfer", "owner", "subjects", "transfer", "transfer_accept", "transfer_cancel", "transfer_send"),
    *("team", "team_add", "team_remove"),
    *("data_migrate", "key_backups", "key_retired", "key_users"),
    *("approval_ask", "approvals", "approve"),
    "cancel", "ceremonies", "ceremony_cancel", "certificate_offers", "close", "confirm", "data_key", "decrypt",
    "age_file_key", "age_recipient", "cipher",
    "cancel_on_error", "delete", "service_export",
    "derive_key", "drill_cancel", "drill_report", "drill_run", "drills", "encrypt", "job", "jobs", "key", "key_create",
    "key_destroy", "key_epochs", "key_repair", "key_rotate", "keys", "result", "revocations", "revoke", "rewrap",
    "array", "cancel_array", "logs", "submit_array", "workers", "gpu_hours",
    "status", "submit", "telemetry", "wait", "watch",
    "data_deregister", "data_postpone", "data_register", "drill_documents", "key_dependents", "order_destruction",
    "order_repair", "order_rotation", "order_send",
    "data_ids", "data_pull", "data_push", "data_remove", "data_rewrap", "data_set", "data_sets",
    "grant_request", "grant_withdraw", "grant_reviews", "grant_review", "grant_approve", "grant_refuse", "grant_show",
    "grant_uses",
    "key_export", "grant_create", "grant_digest", "grant_revoke", "grants", "submit_packed", "fetch_packed",
    "service_create", "service_logs", "service_revoke", "service_scale", "service_update", "services",
    "fetch_checkpoint",
]  # fmt: skip


def public(of: type) -> list[str]:
    return sorted(name for name, _ in inspect.getmembers(of, inspect.isfunction) if not name.startswith("_"))


@pytest.mark.quick
def test_the_exported_names_are_these() -> None:
    assert keyquorum.__all__ == NAMES
    for name in NAMES:
        assert getattr(keyquorum, name) is not None
        assert name in dir(keyquorum)
    assert not hasattr(keyquorum, "nothing_of_the_sort")


@cache
def names_for_annotations(name):
    """The names of a module, with those that it imports only for type checkers."""
    module = sys.modules[name]
    names = dict(vars(module))
    for statement in ast.parse(inspect.getsource(module)).body:
        if isinstance(statement, ast.If) and ast.unparse(statement.test) == "TYPE_CHECKING":
            imports = (each for each in statement.body if "_typeshed" not in ast.unparse(each))
            exec("\n".join(map(ast.unparse, imports)), names)  # noqa: S102
    return names


def type_parameters_of(function):
    """Its own, and those of its class."""
    outermost = getattr(import_module(function.__module__), function.__qualname__.partition(".")[0], None)
    return *getattr(outermost, "__type_params__", ()), *function.__type_params__


def our_classes_in(annotation):
    named = typing.get_origin(annotation) or annotation
    if inspect.isclass(named) and named.__module__.startswith("keyquorum"):
        yield named
    for each in annotation if isinstance(annotation, list) else typing.get_args(annotation):
        yield from our_classes_in(each)


def test_every_type_that_a_public_function_method_or_property_returns_is_exported():
    aio, inbox, prepare = (import_module(name, "keyquorum") for name in (".aio", ".inbox", ".prepare"))
    modules = (keyquorum, aio, inbox, prepare)
    exported = [getattr(module, name) for module in modules for name in module.__all__]
    # The methods of these documents lead on to the ledger's and the ceremonies' types, which programs do not need.
    documents = (keyquorum.Roster, keyquorum.Revocations, keyquorum.DataHeader, inbox.Document)
    functions = list(filter(inspect.isfunction, exported))
    for kind in filter(inspect.isclass, exported):
        members = (getattr(each, "fget", each) for name, each in inspect.getmembers(kind) if name[0] != "_")
        functions += [] if kind in documents else filter(inspect.isfunction, members)
    returned = {}
    for function in map(inspect.unwrap, functions):
        # The methods of the synchronous client return the same types as those of the asynchronous one.
        if function.__module__.startswith("keyquorum") and function.__module__ != "keyquorum._sync_methods":
            annotation = function.__annotations__["return"]
            if isinstance(annotation, str):
                parameters = {parameter.__name__: parameter for parameter in type_parameters_of(function)}
                annotation = eval(annotation, names_for_annotations(function.__module__) | parameters)  # noqa: S307
            returned |= dict.fromkeys(our_classes_in(annotation), function.__qualname__)
    assert {keyquorum.Result, keyquorum.JobEvent, keyquorum.DataKey} <= returned.keys()
    assert {kind.__name__: by for kind, by in returned.items() if kind not in exported} == {}


@pytest.mark.quick
def test_both_clients_have_these_methods_with_the_same_parameters() -> None:
    assert public(AsyncClient) == sorted(METHODS)
    assert public(Client) == sorted([*METHODS, "executor"])  # asynchronous code uses run_in_executor
    for name in METHODS:
        ours = inspect.signature(getattr(Client, name)).parameters
        theirs = inspect.signature(getattr(AsyncClient, name)).parameters
        assert list(ours.values()) == list(theirs.values()), name
    assert inspect.signature(keyquorum.connect).parameters == inspect.signature(keyquorum.aio.connect).parameters


@pytest.mark.quick
def test_a_mock_of_the_synchronous_client_returns_no_coroutines() -> None:
    # Recent versions of unittest.mock unwrap each method of a spec to decide this.
    assert [name for name in METHODS if inspect.iscoroutinefunction(inspect.unwrap(getattr(Client, name)))] == []


def test_the_generated_methods_of_the_asynchronous_client_are_current() -> None:
    script = Path(__file__).parents[3] / "scripts" / "gen_async_client.py"
    done = subprocess.run([sys.executable, script, "--check"], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr


def test_importing_the_package_and_asking_for_help_does_not_load_grpc() -> None:
    code = (
        "import sys, keyquorum, keyquorum.cli\n"
        "assert keyquorum.cli.run(['job', '--help']) == 0\n"
        "loaded = {'grpc', 'cryptography', 'numpy', 'sqlalchemy'} & set(sys.modules)\n"
        "assert not loaded, loaded\n"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
