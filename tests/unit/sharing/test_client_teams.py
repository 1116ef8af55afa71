"""A delegate's client against a lying coordinator, workloads' profiles and sources, and issuers in cluster.yaml."""

import asyncio
import importlib
import json
import pkgutil
import secrets
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum.admin.proposals.planning import _issuer
from keyquorum.cluster.changes import Reading
from keyquorum.cluster.team import KnownDelegates, team_identity
from keyquorum.cluster.workloads.settings import WorkloadSettings
from keyquorum.cluster.workloads.sources import fetch_token
from keyquorum.cluster.workloads.workload import WorkloadIdentity
from keyquorum_coordinator.sharing.delegates import _NEEDS, DelegateAccess
from keyquorum_core.changes.agreement import LedgerStatements
from keyquorum_core.changes.delegations import ACTIONS, Delegation, Delegations
from keyquorum_core.changes.statement import LedgerStatement, Question
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.options import JobOptions
from keyquorum_protos import v1
from keyquorum_protos.v1 import changes_pb2, channels_pb2, data_notices_pb2, data_store_pb2, sealing_pb2, software_pb2
from keyquorum_protos.v1.coordinator_pb2 import DESCRIPTOR
from keyquorum_runtime.rpc.guard import AuthenticatedPeer
from tests.support.bed.clock import START
from tests.support.ceremonies import refused
from tests.support.fakes.fake_issuer import Issuer
from tests.support.scenes.changes import ask, enter, owners_change, signed_statements
from tests.support.scenes.gate import gates

SECTION = {"acts_for": "lab", "name": "ci", "issuer": "github", "source": "github", "login": "127.0.0.1:1"}


@pytest.fixture(scope="module")
def committee(tmp_path_factory):
    with gates(tmp_path_factory.mktemp("committee")) as (made, _):
        yield made


def stated(committee, name, lying=0, **lie):
    """The statements about an owner, of which the first ``lying`` are changed and signed again."""
    question = Question(secrets.token_hex(16), owner=name)
    signed = signed_statements(committee, question, None)
    for each in committee.ids[:lying]:
        signed[each] = replace(LedgerStatement.peek(signed[each]), **lie).sign(committee.nodes[each].identity)
    return LedgerStatements(committee.roster, question, signed, {})


def test_a_quorum_states_an_identity_although_a_custodian_lies(committee):
    statements = stated(committee, "alice", 1, owner_fingerprint="bb" * 32)
    assert statements.fingerprint_of("alice") == committee.owner.identity.public.fingerprint


@pytest.mark.parametrize("lie", [{"nonce": "22" * 16}, {"owner": "bob"}, {"owner": ""}, {"cluster_id": "00" * 32}])
def test_statements_for_another_question_name_no_identity(committee, lie):
    refused(Reason.NO_QUORUM, stated(committee, "alice", len(committee.ids), **lie).fingerprint_of, "alice")


def test_an_unknown_name_is_refused_with_the_names_that_a_quorum_knows(committee):
    statements = stated(committee, "lab", 1, owners=("mallory",))
    assert refused(Reason.UNKNOWN_OWNER, statements.fingerprint_of, "lab").expected == "alice"


def test_the_coordinator_cannot_name_another_identity_as_the_team(committee):
    real, member = committee.owner.identity.public, Identity.generate().public

    def told(identity, me=member):
        reading = Reading(stated(committee, "alice"), {}, team=identity.to_bytes())
        return asyncio.run(team_identity(SimpleNamespace(about_owner=AsyncMock(return_value=reading)), "alice", me))

    assert told(real) == real
    assert told(real, me=real) is None, "an heir is no delegate"
    refused(Reason.UNKNOWN_OWNER, told, Identity.generate().public)


def test_jobs_of_former_members_are_real_and_those_of_invented_delegates_are_not(committee):
    team, bob, stranger = committee.owner.identity, Identity.generate().public, Identity.generate().public
    listed = Delegation(
        name="bob", actions=("submit",), not_after=START, nonce=secrets.token_hex(16), fingerprint=bob.fingerprint
    )
    for delegations in ((listed,), ()):
        value = Delegations(owner="alice", identity=team.public, delegations=delegations)
        enter(committee, owners_change(committee, team, value))

    async def read(topics):
        return SimpleNamespace(statements=ask(committee, topics))

    signers = None, Delegate("bob", bob), Delegate("bob", stranger), Delegate("bob", stranger, "github")
    jobs, known = [committee.manifest(options=JobOptions(delegate=each)) for each in signers], KnownDelegates()
    jobs.append(replace(jobs[1], owner="hospital"))  # another name of the same identity, which an heir has
    asyncio.run(known.learn(SimpleNamespace(read=read), jobs, team.public))
    assert [known.is_real(each, team.public) for each in jobs] == [True, True, False, False, False]


def settings(base, **changes):
    return WorkloadSettings.read(Fields(SECTION | changes, "workload"), base)


@pytest.mark.parametrize("change", [{"source": "auto"}, {"socket": "unix:///a"}, {"acts_for": "Lab"}, {"token": "a"}])
def test_a_workloads_settings_are_checked(tmp_path, change):
    refused(Reason.MALFORMED, lambda: settings(tmp_path, **change))


def test_a_source_that_is_not_set_up_is_named_before_anything_is_sent(tmp_path, monkeypatch):
    monkeypatch.setattr("keyquorum.cluster.workloads.sources.request", None)
    for name in ("ACTIONS_ID_TOKEN_REQUEST_URL", "SPIFFE_ENDPOINT_SOCKET", "KUBERNETES_SERVICE_HOST"):
        monkeypatch.delenv(name, raising=False)
    pod = settings(tmp_path, source="kubernetes", folder=".")
    refused(Reason.NOT_FOUND, fetch_token, pod, "a")
    (tmp_path / "token").write_text(Issuer().token("a", 0))
    assert "service account" in refused(Reason.TOKEN, fetch_token, pod, "a").message
    (tmp_path / "token").write_text(Issuer().token("a", 0, sub="system:serviceaccount:shop:billing"))
    for each in (pod, settings(tmp_path), settings(tmp_path, source="spiffe")):
        assert "is not set" in refused(Reason.TOKEN, fetch_token, each, "a").message
    (tmp_path / "ca.crt").write_text("")
    refused(Reason.CHAIN, fetch_token, replace(pod, server="https://127.0.0.1:1"), "a")
    monkeypatch.setenv("ACTIONS_ID_TOKEN_REQUEST_URL", "http://tokens.invalid/")
    monkeypatch.setenv("ACTIONS_ID_TOKEN_REQUEST_TOKEN", "dummy")
    assert "https://" in refused(Reason.TOKEN, fetch_token, settings(tmp_path), "a").message


def test_an_issuers_keys_come_from_the_file_that_it_publishes(tmp_path):
    entry = Issuer().entry()
    (tmp_path / "github.jwks").write_text(json.dumps({"keys": entry["keys"], "spiffe_sequence": 7}))
    assert _issuer("github", entry | {"keys": "github.jwks"}, tmp_path) == _issuer("github", entry, tmp_path) == entry
    refused(Reason.NOT_FOUND, _issuer, "github", entry | {"keys": "other.jwks"}, tmp_path)


def test_the_calls_of_delegates_exist():
    files = (
        DESCRIPTOR,
        software_pb2.DESCRIPTOR,
        *(each.DESCRIPTOR for each in (changes_pb2, channels_pb2, data_notices_pb2, data_store_pb2, sealing_pb2)),
    )
    services = [service for file in files for service in file.services_by_name.values()]
    assert _NEEDS.keys() <= {f"{service.name}/{method.name}" for service in services for method in service.methods}


async def test_each_call_needs_the_teams_key_unless_the_table_gives_it_to_an_action():
    modules = [each.name for each in pkgutil.iter_modules(v1.__path__) if each.name.endswith("_pb2")]
    files = [importlib.import_module(f"{v1.__name__}.{each}").DESCRIPTOR for each in modules]
    calls = {
        f"{each.name}/{it.name}" for file in files for each in file.services_by_name.values() for it in each.methods
    }
    assert calls > _NEEDS.keys()
    identity, peer = Identity.generate().public, AuthenticatedPeer("demo", "owner", "bob")
    for action in ACTIONS:
        given = Delegation(name="bob", actions=(action,), not_after=START + 1, nonce="0" * 32, fingerprint="0" * 64)
        teams = AsyncMock(of=AsyncMock(return_value=Delegations(owner="lab", identity=identity, delegations=(given,))))
        delegates, allowed = DelegateAccess(teams, Mock(), Mock(), AsyncMock(), lambda: START), set()
        for call in calls:
            with suppress(RefusedError):
                await delegates.acting(peer, "lab", f"/keyquorum.v1.{call}")
                allowed.add(call)
        assert allowed == {call for call, actions in _NEEDS.items() if action in actions}


def test_a_fetched_token_for_another_audience_is_shown_to_no_one(tmp_path, monkeypatch):
    token = Issuer().token("https://kubernetes.default.svc", START)
    monkeypatch.setattr("keyquorum.cluster.workloads.workload.fetch_token", lambda *_: token)
    workload = WorkloadIdentity(settings(tmp_path), "test", START)
    assert "another audience" in refused(Reason.TOKEN, workload._prepare, SimpleNamespace(cluster_id="0" * 64)).message
