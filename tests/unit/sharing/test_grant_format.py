"""Grants of version 2, and how the granting owner learns the grantee's identity."""

import json

import pytest

from keyquorum_core.crypto.signing import Identity, peek_payload
from keyquorum_core.datasets.grant import GRANT_TYPE, Grant
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.errors import Reason
from tests.support.ceremonies import refused
from tests.support.data_sets import Scene
from tests.support.samples.signed_vectors import load

DOCUMENT = load("grant-v2")
VALID = {each["kind"]: each["envelope"] for each in DOCUMENT["vectors"] if each["name"].endswith(": valid")}
OLD = {each["kind"]: each["envelope"] for each in load("data-set")["vectors"] if not each["error"]}
HEADER = DataSetHeader.open(OLD["header"])


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    made = Scene(tmp_path_factory.mktemp("grants"))
    yield made
    made.committee.close()


@pytest.mark.parametrize("vector", DOCUMENT["vectors"], ids=lambda each: each["name"])
def test_vectors(vector):
    if vector["error"]:
        refused(Reason(vector["error"]), Grant.open, vector["envelope"], HEADER)
    else:
        assert Grant.open(vector["envelope"], HEADER)


def test_the_bytes_are_pinned():
    grant = Grant.peek(VALID["grant"])
    assert (grant.id, grant.payload().decode()) == (DOCUMENT["grant_id"], DOCUMENT["grant_payload"])
    assert json.loads(VALID["grant"])["payloadType"] == "application/vnd.keyquorum.grant.v2+json"
    assert (grant.images, grant.runs, len(grant.review_outputs), grant.gaps) == (("worker 1.4",), 3, 1233, ())


def test_a_reader_of_version_1_refuses_version_2():
    refused(Reason.MALFORMED, peek_payload, VALID["grant"], GRANT_TYPE, "grant")


def test_the_owner_of_an_old_grant_is_told_what_it_lacks():
    identity, digest = Grant.peek(OLD["grant"]).gaps
    assert "later owner called bob" in identity
    assert "file modes, resources" in digest


def test_a_later_owner_of_the_same_name_cannot_use_a_grant(scene):
    own = scene.committee.owner.identity.public.fingerprint
    assert scene.node.gate.release(scene.request(grant=scene.grant(to_identity=own)))
    scene.refuses(scene.request(grant=scene.grant(to_identity=Identity.generate().public.fingerprint)), "GRANT")
