"""Promise: a coordinator's recordings cannot restore a destroyed epoch, whichever keys are seized later."""

from __future__ import annotations

import pytest

from keyquorum_core.ceremony.make import PARTS_TYPE, PartsHeader
from keyquorum_core.ceremony.parts import open_parts
from keyquorum_core.crypto.signing import peek_payload
from keyquorum_core.errors import Reason
from tests.support.ceremonies import Destroy, Make, refused
from tests.support.scenes.promises import open_committee

pytestmark = pytest.mark.slow


def seize(committee, make):
    """Try every key that custodians keep on every recorded part, and check that the ceremony's keys are gone."""
    for name, node in committee.nodes.items():
        refused(Reason.STATE, node.keystore.ceremony_key, make.id)
        for sender, shared in make.shared.items():
            header = PartsHeader.parse(peek_payload(shared.header, PARTS_TYPE, "header"))
            for part in shared.parts:
                if part.to == name:
                    key = node.keystore.recipient()
                    refused(Reason.CEREMONY, open_parts, make.plan, header, sender, name, part, key)


@pytest.mark.parametrize("size", [3, 5])
def test_recorded_parts_open_with_no_key_that_is_left(tmp_path, size):
    with open_committee(tmp_path, size) as (committee, _):
        make = Make(committee, committee.plan("old"))
        make.activate()
        Make.rotate(committee, "old").activate()
        assert len(Destroy(committee, "old", 1).approve().erase()) == size
        seize(committee, make)


def test_the_keys_of_a_ceremony_that_was_given_up_are_erased(tmp_path):
    with open_committee(tmp_path) as (committee, _):
        make = Make(committee, committee.plan("old")).share()
        make.cancel()
        seize(committee, make)


def test_nothing_is_sealed_to_an_absent_custodian(tmp_path):
    with open_committee(tmp_path, 5) as (committee, _):
        rotation = Make.rotate(committee, "key-1", present=("ch-1", "ch-2", "jp-1", "no-1"))
        rotation.activate()
        assert {part.to for shared in rotation.shared.values() for part in shared.parts} == set(rotation.present)
