"""Fuzz targets for the documents of requests and reviews. Their vectors are the seeds."""

import io
from functools import partial

from keyquorum_core.datasets.request import GrantRequest, Mailbox, Terms
from keyquorum_core.datasets.review import HeldEnd, ReviewDecision, read_start
from tests.fuzz.target import Target
from tests.support.samples.signed_vectors import load

PARSERS = {
    "mailbox": Mailbox.open,
    "request": GrantRequest.open,
    "terms": Terms.parse,
    "lock": lambda data: read_start(io.BytesIO(data)),
    "end": HeldEnd.parse,
    "decision": ReviewDecision.peek,
}


def _seeds(kind):
    return [each["envelope"] for each in load("review")["vectors"] if each["kind"] == kind]


REVIEWS = tuple(Target(f"review-{kind}", parse, partial(_seeds, kind), 1 << 15) for kind, parse in PARSERS.items())
