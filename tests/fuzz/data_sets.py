"""Fuzz targets for the parsers of data sets and grants. Their vectors are the seeds."""

import io
from functools import cache

from keyquorum.data.sealed.file import read_sealed
from keyquorum.data.sealed.sections import framed, read_sections
from keyquorum_core.datasets.body import MAGIC, trailer
from keyquorum_core.datasets.grant import Grant, GrantRevocation
from keyquorum_core.datasets.header import Header
from keyquorum_core.datasets.listing import read_listing
from keyquorum_core.datasets.parts import DataInput, Parts, inputs_digest
from keyquorum_core.datasets.sealing_key import SealingKey
from tests.fuzz.target import Target
from tests.support.signed_vectors import load


@cache
def _seeds(kind):
    return [each["envelope"] for each in load("data-set")["vectors"] if each["kind"] == kind]


def _parts(data):
    inputs = [DataInput(_seeds("header")[0])]
    return Parts(inputs).add(inputs_digest(inputs) + data)


DATA_SETS = (
    Target("sealing-key", SealingKey.open, lambda: _seeds("key"), 1 << 17),
    Target("data-set-header", Header.open, lambda: _seeds("header")),
    Target(
        "data-set-file",
        lambda data: read_sealed(io.BytesIO(data)),
        lambda: [MAGIC + bytes(64) + trailer(_seeds("header")[0], 64)],
    ),
    Target("data-set-listing", lambda data: list(read_listing(io.BytesIO(data))), lambda: _seeds("listing")),
    Target("data-set-parts", _parts, lambda: [bytes(68)]),
    Target(
        "packed-sections",
        lambda data: [each.read() for each in read_sections(io.BytesIO(data), b"m", 2, "")],
        lambda: [b"m" + framed(b"a") * 2],
    ),
    Target("grant", Grant.peek, lambda: _seeds("grant")),
    Target("grant-revocation", GrantRevocation.peek, lambda: _seeds("revocation")),
)
