"""Owners whose removal is not finished."""

import pytest

from keyquorum_runtime.rpc.guard import AuthenticatedPeer
from tests.support.scenes import transfers


@pytest.fixture
def owners(tmp_path):
    made = transfers.Scene(tmp_path / "c")
    yield made
    made.committee.close()


def replaced(scene, name, out):
    said = scene.coordinator("issue-cert", "--role", "owner", "--name", name, "--replace", "--out", out)
    assert "spiffe://" in said
    return AuthenticatedPeer("demo", "owner", name, (out / f"{name}-cert.pem").read_bytes())
