"""Jobs have names and can be searched. The coordinator learns neither a name nor the words of a search."""

import hashlib
from types import SimpleNamespace

import pytest

from keyquorum.jobs.queue import list_jobs
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason
from keyquorum_core.job.job_name import SEALED_SIZE, open_name, seal_name
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.cluster import files_in
from tests.support.scenes.coordinator import refusal, submit


async def named(caller, owner, name):
    job, manifest = owner.manifest()
    await caller.jobs.Submit(pb.SubmitRequest(manifest=manifest, sealed_name=seal_name(name, owner.identity, job)))
    return job


class Through:
    """A client's connection. It keeps the requests, and a lying coordinator can ``change`` the pages."""

    def __init__(self, caller, change=lambda page: None):
        self.jobs, self.change, self.asked = caller.jobs, change, []

    async def unary(self, method, request):
        self.asked.append(request.SerializeToString())
        self.change(answer := await method(request))
        return answer

    async def names(self, owner, search="", limit=100):
        jobs = await list_jobs(
            self, LoadedKeys(owner.name, "owner", owner.identity, owner.recipient), limit, "", search
        )
        return sorted(each.name for each in jobs)


def test_the_bytes_of_an_encrypted_name_are_pinned():
    identity = Identity.from_seeds(bytes(32), bytes([1]) * 32)
    sealed = seal_name("Lauf für Q3", identity, "a" * 26, rng=bytes)
    assert hashlib.sha256(sealed).hexdigest() == "d148457d67f8872748e206e41f9055e9c62e00a66ba08475c1855658a9b7b6a7"
    assert open_name(sealed, identity, "a" * 26) == "Lauf für Q3"
    assert {len(seal_name(name, identity, "a" * 26)) for name in ("x", "ü" * 100)} == {SEALED_SIZE}


@pytest.mark.parametrize("name", ["", " ", "two\nlines", "\x1b[2J", "a\0", "\u202eevil", "\ud800", "ü" * 101, 7, None])
def test_a_name_is_one_short_printable_line(name):
    with pytest.raises(MalformedError, match="name is invalid"):
        seal_name(name, Identity.generate(), "a" * 26)


@pytest.mark.slow
async def test_a_search_reads_all_pages_and_tells_the_coordinator_nothing(owner, alice, tmp_path, monkeypatch):
    monkeypatch.setattr("keyquorum_coordinator.api.handlers._PAGE_BYTES", 1)
    first = await named(alice, owner, "Merger of Zebra, STRASSE 5")
    await named(alice, owner, "zebra backtest")
    await named(alice, owner, "payroll")
    await submit(alice, owner)
    await alice.jobs.Cancel(pb.CancelJobRequest(job_id=first))
    client = Through(alice)
    assert await client.names(owner) == ["", "Merger of Zebra, STRASSE 5", "payroll", "zebra backtest"]
    assert await client.names(owner, "ZEBRA") == ["Merger of Zebra, STRASSE 5", "zebra backtest"]
    for search in ("straße merg", "zebra cancelled k1", first[:8]):
        assert await client.names(owner, search) == ["Merger of Zebra, STRASSE 5"]
    assert await client.names(owner, "zebra payroll") == []
    assert len(await client.names(owner, "zebra", limit=1)) == 1
    stored = [data for _, data in files_in(tmp_path)]
    assert any(first.encode() in each for each in stored), "these are the coordinator's files"
    assert not any(b"zebra" in each.lower() for each in [*stored, *client.asked])


@pytest.mark.slow
async def test_a_list_has_no_job_that_the_identity_has_signed_under_another_name(owner, alice):
    await named(alice, owner, "payroll")
    as_heir = SimpleNamespace(name="hospital", identity=owner.identity, recipient=owner.recipient)
    assert (await Through(alice).names(owner), await Through(alice).names(as_heir)) == (["payroll"], [])


@pytest.mark.slow
async def test_a_coordinator_cannot_exchange_or_invent_names(owner, alice):
    for name in ("test run", "production run"):
        await named(alice, owner, name)

    def exchange(page):
        one, other = page.jobs
        one.sealed_name, other.sealed_name = other.sealed_name, one.sealed_name

    def invent(page):
        page.jobs[0].sealed_name = seal_name("production run", Identity.generate(), page.jobs[0].job_id)
        page.jobs[1].sealed_name = b"short"

    def move_the_manifest(page):
        one, other = page.jobs
        one.manifest, other.manifest = other.manifest, one.manifest

    for lie in (exchange, invent):
        assert await Through(alice, lie).names(owner) == ["", ""]
    with pytest.raises(KeyquorumError, match=Reason.WRONG_JOB):
        await Through(alice, move_the_manifest).names(owner, "production")


async def test_a_search_ends_although_the_coordinator_lists_jobs_for_ever(owner, monkeypatch):
    monkeypatch.setattr("keyquorum.jobs.queue._MOST_SEARCHED", 5)

    async def endless(request):
        return pb.ListJobsResponse(jobs=[pb.Job(job_id=request.after + "a")], more=True)

    with pytest.raises(KeyquorumError, match=Reason.TOO_LARGE):
        await Through(SimpleNamespace(jobs=SimpleNamespace(List=endless))).names(owner, "zebra")


async def test_the_coordinator_stores_nothing_else_as_a_name(owner, alice):
    request = pb.SubmitRequest(manifest=owner.manifest()[1], sealed_name=b"x" * 5000)
    assert (await refusal(alice.jobs.Submit(request))).reason is Reason.MALFORMED


async def test_jobs_of_one_second_are_listed_newest_first_on_every_page(owner, alice):
    submitted = [await submit(alice, owner) for _ in range(12)]
    first = await alice.jobs.List(pb.ListJobsRequest(limit=5, paged=True))
    rest = await alice.jobs.List(pb.ListJobsRequest(limit=20, paged=True, after=first.jobs[-1].job_id))
    assert [job.job_id for job in (*first.jobs, *rest.jobs)] == submitted[::-1]
