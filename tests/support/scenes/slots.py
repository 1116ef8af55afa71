"""Requests for slots, to custodians in this process."""

import hashlib
import os
from dataclasses import replace

from keyquorum.data.key_requests import make_request
from keyquorum_core.release.key_request import SignedRequest, sign_key_request
from keyquorum_core.release.protocol import ReleaseEntry
from keyquorum_custodian.release.gate import ReleaseRequest


def slot_request(committee, count=2, *, epoch=1, owner=None, **changes):
    """A request for new slots, unless ``changes`` say otherwise."""
    owner = owner or committee.owner
    about = {"purpose": "data", "name": "secrets", "classification": "internal", "export_control": ""}
    made = make_request(owner, owner.recipient, key_id="key-1", epoch=epoch, now=int(committee.clock()), **about)
    return replace(made, **{"new_data": True, "slots": os.urandom(24 * count)} | changes)


def logged(committee, request, signer=None, **leaf):
    """The release request, with its leaf in the ledger. ``leaf`` replaces members of the leaf."""
    binding, recipient = SignedRequest(request, request.payload()).binding(), hashlib.sha256(request.owner_hpke)
    named = (
        binding.job_id,
        binding.subject.hex(),
        recipient.hexdigest(),
        ReleaseEntry.NO_EVIDENCE,
        request.key_id,
        request.epoch,
    )
    made = replace(ReleaseEntry(*named, int(committee.clock()), "owner", slots=request.slot_count), **leaf)
    envelope = sign_key_request(request, signer or committee.owner.identity)
    return committee.logged(ReleaseRequest(envelope, b"", made.to_bytes()))
