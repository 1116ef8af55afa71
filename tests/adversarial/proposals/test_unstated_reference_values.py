"""An operator with an earlier release proposes reference values without their required mitigations."""

import time
from dataclasses import replace

import pytest

from keyquorum_core.attestation.roots import AMD_ROOTS
from keyquorum_core.errors import MalformedError
from tests.support.boards.founded import founded, scene
from tests.support.boards.hostile_operator import next_members, post
from tests.support.vendor import reference_json

__all__ = ["founded", "scene"]
pytestmark = pytest.mark.slow


def test_an_operator_signs_them_only_as_a_renewal(scene):
    body = reference_json()
    milan = [root for root, product in AMD_ROOTS.items() if product == "Milan"]
    body["sev-snp"] |= {"roots": milan, "development_roots": []}
    first = next_members(scene, kind="reference-values", version=1, replaces="", body=body, issued_at=int(time.time()))
    post(scene, first, "per")
    with pytest.raises(MalformedError, match="do not state the required mitigations of Milan"):
        scene.inbox("quinn").sign(first.digest)
    post(scene, first, "olga")
    scene.deliver("ch-1")
    renewal = post(scene, replace(first, version=2, replaces=first.digest), "per")
    assert scene.inbox("quinn").sign(renewal.digest).state == "complete"
