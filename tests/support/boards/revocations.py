"""Runs ``keyquorum revoke`` with the real client, for a cluster that was set up with a link."""

import time
from dataclasses import replace
from types import SimpleNamespace

from keyquorum.cluster.session import Session
from keyquorum_core.changes.rules import name_of
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_custodian.config import load_config
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.server.calls.statements import state
from keyquorum_protos.v1.changes_pb2 import StateResponse
from keyquorum_protos.v1.coordinator_pb2 import RevocationsState
from keyquorum_runtime.rpc.changes import read_question
from tests.support.bed.scripted_client import ScriptedConnection
from tests.support.board import PASSPHRASE
from tests.support.boards.founded import key_of

_CUSTODIANS = "ch-1", "de-1", "is-1"
_identities = {}  # by join request, which all copies of a scene share


def _identity_of(scene, name):
    request = scene.request(name).digest
    if request not in _identities:
        keystore = Keystore.open(load_config(scene.root / name).keystore, PASSPHRASE)
        _identities[request] = keystore.identity()
        keystore.close()
    return _identities[request]


def show_list(scene, patch, held, signers):
    """The coordinator shows the list ``held``, and enters no other. All custodians state what ch-1 has read."""

    def statements(request):
        with scene.custodian("ch-1") as node:
            statement = state(node, read_question(request.question))
        statement = replace(statement, decided_at=statement.time)  # this ledger is a folder, which no one cosigns
        signed = {name: statement.sign(_identity_of(scene, name)) for name in _CUSTODIANS}
        contents = {name_of(content).digest: content for content in scene.enter()} if request.contents else {}
        return StateResponse(statements=signed, contents=contents)

    envelope = sign_bulletin(held, [key_of(scene, name) for name in signers]) if held else b""
    answers = {
        "Revocations/Get": RevocationsState(document=envelope),
        "Changes/State": statements,
        "Changes/Enter": UnavailableError(Reason.UNAVAILABLE, "the coordinator keeps the list"),
    }
    connection = ScriptedConnection(SimpleNamespace(clock=time.time, commit=None), answers)
    patch.setattr(Session, "connection", lambda *_: connection)


def answer_at_a_terminal(patch, *answers):
    """The operator gives these answers to the questions about entries that the ledger lacks."""
    terminal, remaining = SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True)), iter(answers)
    patch.setattr("keyquorum.cli.commands.revocations.unentered_lists.sys", terminal)
    patch.setattr("typer.confirm", lambda *_, **__: next(remaining))


def run(scene, patch, who, held, signers, *words):
    """Runs the command as the operator ``who``. ``held`` and ``signers`` are those of :func:`show_list`."""
    show_list(scene, patch, held, signers)
    scene.inbox(who).view()
    return scene.client(who, "revoke", *words, "--reason", "probe", "--unknown")


def in_use(scene):
    scene.deliver("ch-1")
    with scene.custodian("ch-1") as node:
        return node.revocations.current()
