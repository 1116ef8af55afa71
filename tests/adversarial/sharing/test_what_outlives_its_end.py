"""No revoked grant or service stays alive, and no new data goes under a retired epoch (G5, G9)."""

import asyncio
import hashlib
import io
from contextlib import suppress
from types import SimpleNamespace

import pytest

from keyquorum_core.datasets.code import JobCode, code_digest
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job.artifact import EncryptingWriter
from keyquorum_core.job.bundle import write_bundle
from keyquorum_core.job.manifest import Subject, peek_manifest
from keyquorum_gpu_worker.data.data_sets import JobData
from keyquorum_gpu_worker.jobs.plaintext import unpack
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder
from keyquorum_protos.v1.sealing_pb2 import GetJobDataResponse
from tests.support.bed.cluster import ABOUT, call_newest, connect, fails, running_cluster
from tests.support.bed.scripted_client import ScriptedConnection
from tests.support.ceremonies import refused
from tests.support.rights.owners_changes import Scene
from tests.support.rights.services import TERMS, folder, owners
from tests.support.scenes.changes import enter

__all__ = ["folder", "owners", "running_cluster"]
pytestmark = pytest.mark.slow

HOOK = b"#!/bin/sh\n"


@pytest.fixture
def running(tmp_path):
    """A job, the worker's steps for it, and its code digests. Its bundle has a mode that its manifest lacks."""
    scene = Scene(tmp_path / "cluster")
    link = ScriptedConnection(scene.committee, {})
    job = scene.job(subjects=(Subject("hook", hashlib.sha256(HOOK).hexdigest()),))
    data, bundle = JobData(SimpleNamespace(link=link)), io.BytesIO()
    with EncryptingWriter(bytes(32), bundle, b"") as writer:
        write_bundle([("hook", len(HOOK), lambda: io.BytesIO(HOOK))], writer, executable={"hook"})

    def lease(grant):
        request = scene.request(grant=grant, job=job)
        supplied = [{"header": given.header, "grant": given.grant} for given in request.data]
        link.answers["Sealing/GetJobData"] = GetJobDataResponse(data=supplied)
        asyncio.run(data.parts(SimpleNamespace(job_id="j", manifest=job)))
        assert scene.answers(request, scene.committee.ids).combination(confirmed=False)

    def start(*, fixed_modes):
        with ScratchFolder(tmp_path, None) as scratch:
            unpack(bytes(32), io.BytesIO(bundle.getvalue()), b"", scratch, job, None, fixed_modes=fixed_modes)

    weak = code_digest(job.entrypoint, job.subjects, job.options, scene.header.digest)
    complete = JobCode.of(job).digest(scene.header.digest)
    yield SimpleNamespace(scene=scene, data=data, lease=lease, start=start, weak=weak, complete=complete)
    scene.committee.close()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("code", ["any", "as in release 0.2"])
def test_a_job_outlives_its_grant_only_if_the_next_one_allows_it(running, code):
    scene = running.scene
    running.lease(first := scene.listed(entrypoint_sha256="" if code == "any" else running.weak))
    running.start(fixed_modes=running.data.fixed_modes)
    enter(scene.committee, scene.withdrawal(first))
    refused(Reason.REVOKED, running.lease, first)
    refused(Reason.DIGEST, lambda: running.start(fixed_modes=True))
    refused(Reason.GRANT, running.lease, scene.listed(entrypoint_sha256=running.complete))


def test_a_job_goes_on_under_an_equal_or_wider_grant(running):
    for code in (running.complete, running.complete, "", running.complete):
        running.lease(running.scene.listed(entrypoint_sha256=code))


async def test_a_running_client_puts_nothing_under_a_retired_epoch(owners, folder, monkeypatch):
    async with connect(owners.scene) as client, connect(owners.scene) as operator:
        calls = (
            lambda: client.service_create(folder, **TERMS),
            lambda: client.service_update(folder),
            lambda: client.encrypt("key-1", b"secret", **ABOUT),
            lambda: client.encrypt("key-1", b"secret", io.BytesIO(), **ABOUT),
            lambda: client.encrypt("key-1", b"secret", io.BytesIO(), data_key=True, **ABOUT),
            lambda: client.derive_key("tokenize", "ids", key="key-1", **ABOUT),
            lambda: client.age_recipient("key-1", **ABOUT),
        )
        for call in calls:
            await call()
        await operator.key_rotate("key-1")
        call_newest(owners.scene, monkeypatch, 1)
        for call in calls:
            await fails(Reason.EPOCH, call())


@pytest.mark.sampled(1)
@pytest.mark.parametrize("form", ["model", "alice/model", "{id}", "alice/{id}"])
async def test_a_hidden_service_is_revoked_by_each_of_its_names(owners, folder, form):
    seen = []

    def hide(answer):
        seen.extend(each.manifest for each in answer.services)
        del answer.services[:]

    async with connect(owners.scene) as client:
        made = await client.service_create(folder, **TERMS)
        owners.scene.wire.rewrite("Services/List", hide)
        await client.services()
        service = peek_manifest(seen[0]), bytes.fromhex(made.manifest_sha256)
        await owners.expect(service, runs=True)
        with suppress(KeyquorumError):
            await client.service_revoke(form.format(id=made.id))
    await owners.expect(service, runs=False)


async def test_a_service_is_found_by_its_owner_and_id(owners, folder):
    async with connect(owners.scene) as client:
        made = await client.service_create(folder, **TERMS)
        assert [each.id for each in await client.service_revoke(f"alice/{made.id}")] == [made.id]
