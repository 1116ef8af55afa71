"""The format of collateral bundles, by its vectors."""

import base64
import json
from pathlib import Path

import pytest

from keyquorum_core.attestation.formats.collateral_files import ValidityPeriod
from keyquorum_core.collateral.bundle import Signers, open_bundle, sign_bundle
from keyquorum_core.crypto.signing import Identity, peek_payload, sign_many
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.bulletin import BULLETIN_TYPE
from tests.support.vendors.vendor_services import DAY, appoint

VECTORS = json.loads((Path(__file__).parents[3] / "docs/spec/vectors/collateral.json").read_text())
NOW, OPERATOR, SIGNER = VECTORS["now"], Identity.generate(), Identity.generate()
APPOINTMENT, BY = appoint(SIGNER, [OPERATOR], NOW), Signers("demo", {"olga": OPERATOR.public}, 1)


def payload(text):
    return text.encode().replace(b"APPOINTMENT", base64.b64encode(APPOINTMENT))


def test_the_layout_is_pinned():
    files = {name: text.encode() for name, text in VECTORS["files"].items()}
    envelope = sign_bundle("custodians", files, APPOINTMENT, SIGNER, version=7, now=NOW)
    assert peek_payload(envelope, BULLETIN_TYPE, "bundle") == payload(VECTORS["payload"])
    bundle = open_bundle(envelope, BY, NOW)
    assert (bundle.rank, bundle.current(NOW), bundle.current(NOW + 20 * DAY)) == ((1, 7), files, {})


@pytest.mark.parametrize("vector", VECTORS["refused"], ids=lambda each: each["name"])
def test_a_wrong_bundle_is_refused(vector):
    with pytest.raises(KeyquorumError) as caught:
        open_bundle(
            sign_many([SIGNER], BULLETIN_TYPE, payload(VECTORS["payload"].replace(*vector["replace"]))), BY, NOW
        )
    assert caught.value.reason == vector["reason"]


def test_only_the_signer_of_enough_operators_counts():
    two = Signers("demo", {**BY.operators, "otto": Identity.generate().public}, 2)
    for signer, by in ((OPERATOR, BY), (SIGNER, two)):
        with pytest.raises(KeyquorumError, match="SIGNATURE"):
            open_bundle(sign_many([signer], BULLETIN_TYPE, payload(VECTORS["payload"])), by, NOW)


@pytest.mark.parametrize(("lives", "limit", "first"), [(30, 99, 23), (30, 20, 13), (1, 99, 0.5)])
def test_warnings_begin_a_week_ahead_but_not_for_a_fresh_file(lives, limit, first):
    span = ValidityPeriod("amd-crl", "list", 0, lives * DAY).within({"amd-crl": limit * DAY})
    assert (span.due(first * DAY - 1), span.due(first * DAY)) == (False, True)
