"""The operators give an owner's name to another identity, which then asks for the keys of the previous owner."""

from contextlib import closing
from dataclasses import replace

from keyquorum.data.key_requests import make_request
from keyquorum_core.datasets.parts import DataInput
from keyquorum_core.errors import Reason
from keyquorum_core.ledger.merkle import leaf_hash
from keyquorum_core.release.protocol import open_share
from tests.support.data_sets import key_request, sealing_key_of
from tests.support.scenes.transfers import Scene


def test_opening_a_data_set_gives_no_data_key_of_the_previous_owner(tmp_path):
    """The request has the context of the data key that is named after the data set's digest."""
    scene = Scene(tmp_path)
    with closing(scene.committee) as committee:
        scene.member("aa")
        scene.generate("key-3")
        successor = scene.member("bb")
        assert scene.asks(successor, key_id="key-3") is Reason.POLICY

        header = scene.sealed(successor, to=sealing_key_of(committee, "key-3"))
        about = {"purpose": "data", "name": header.digest, "classification": "personal", "export_control": ""}
        asked = make_request(successor, successor.recipient, key_id="key-3", epoch=1, now=committee.clock.now, **about)
        request = replace(key_request(committee, asked, successor), data=(DataInput(header.encoded),))
        answer = scene.node.gate.release(request)
        share = open_share(answer, successor.recipient, leaf_hash(request.leaf), committee.quorum, with_parts=True)
        assert set(share.contributions.values()) == {bytes(32)}
