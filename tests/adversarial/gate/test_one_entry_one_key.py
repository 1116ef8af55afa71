"""A thief of an owner's key and the coordinator send one request and its leaf again, with the header of another job."""

from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum.cluster.progress import silent
from keyquorum.data.key_requests import make_request
from keyquorum.jobs import submit
from keyquorum.jobs.folders.folder import read_folder
from keyquorum.jobs.packed.packing import PackedJob, pack
from keyquorum.jobs.software import SoftwarePlan
from keyquorum.services.folder import read_service
from keyquorum.services.methods import _pack
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.datasets.parts import DataInput, DataSetParts
from keyquorum_core.errors import Reason
from keyquorum_core.job.manifest import peek_manifest
from keyquorum_core.release.protocol import ReleaseEntry, open_share
from tests.support.agents import describe
from tests.support.bed.committee import committee_with_key
from tests.support.client_world import job_folder
from tests.support.data_sets import FIVE, key_request, sealing_key_of
from tests.support.scenes import gate


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    committee = committee_with_key(tmp_path_factory.mktemp("cluster"), FIVE, {"at_least": 3}, quota=2)
    to = sealing_key_of(committee)
    yield committee, to
    committee.close()


def packed_header(site, folder):
    committee, to = site
    out = folder.with_suffix(".kqj")
    pack(read_folder(job_folder(folder)), out, to, committee.owner, None, silent, folder.with_suffix(".key"))
    with out.open("rb") as file:
        return DataSetHeader.open(PackedJob.open(file, None).manifest.options.sealed_key)


def opened(committee, request):
    parts, leaf_hash = DataSetParts(request.data), ReleaseEntry.parse(request.leaf).hash()
    for node in committee.nodes.values():
        answer = node.gate.release(request)
        parts.add(open_share(answer, committee.owner.recipient, leaf_hash, committee.quorum, with_parts=True).parts)
    return parts.key(0)


@pytest.mark.parametrize(("of_release_2", "reason"), [(False, Reason.DIGEST), (True, Reason.LEAF)])
def test_a_leaf_opens_only_one_packed_job(site, tmp_path, monkeypatch, of_release_2, reason):
    if of_release_2:
        monkeypatch.setattr(submit, "sealed_for", lambda _: "0" * 64)
    committee, owner = site[0], site[0].owner
    first, second = (packed_header(site, tmp_path / name) for name in "ab")
    asked = make_request(
        owner, owner.recipient, key_id="key-1", epoch=1, purpose="data", name=first.digest,
        classification=first.description.classification, export_control="", now=int(committee.clock()),
    )  # fmt: skip
    request = key_request(committee, asked, owner)
    key = opened(committee, replace(request, data=(DataInput(first.encoded),)))
    gate.refused(committee.nodes["ch-1"], replace(request, data=(DataInput(second.encoded),)), "data", reason)
    assert opened(committee, replace(request, data=(DataInput(first.encoded),))) == key


async def test_each_job_of_a_member_has_its_own_digest(site, monkeypatch):
    committee, to = site
    monkeypatch.setattr(submit, "sealing_key_of", AsyncMock(return_value=to))
    key = await submit.key_for_team(Mock(unlocked=AsyncMock(return_value=committee.owner)), Mock())
    made = [key.seal_into(committee.manifest(), committee.owner) for _ in range(2)]
    assert len({DataSetHeader.open(each.options.sealed_key).digest for each in made}) == 2


@pytest.mark.slow
def test_each_service_has_its_own_digest(site, tmp_path):
    committee, to = site
    folder, now = read_service(describe(tmp_path / "service", "web")), int(committee.clock())
    made = [peek_manifest(_pack(folder, SoftwarePlan(), to, committee.owner, now, now + 3600)[0]) for _ in range(2)]
    assert len({DataSetHeader.open(each.options.sealed_key).digest for each in made}) == 2
