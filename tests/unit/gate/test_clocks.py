"""Tests that the side which can detect a wrong clock reports whose clock is wrong."""

from __future__ import annotations

import time

import grpc
import grpc.aio
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.release.clocks import about_clocks
from keyquorum_core.release.protocol import make_window, open_window
from keyquorum_runtime.rpc.errors import NOW_KEY, STATUS_KEY, from_rpc_error, to_status

NOW = 1_800_000_000
ANSWER_KEY = Ed25519PrivateKey.generate().public_key().public_bytes_raw()


def stale(custodian: str, theirs: int, ours: int) -> RefusedError:
    """The error of a machine at ``ours`` that gets the present window of a custodian at ``theirs``."""
    identity = Identity.generate()
    window = make_window("demo", custodian, theirs // 30, bytes(32), ANSWER_KEY)
    with pytest.raises(RefusedError) as caught:
        open_window(window.sign(identity), identity.public, custodian=custodian, cluster="demo", now=ours)
    assert caught.value.reason is Reason.STALE
    return caught.value


def test_this_machines_clock_is_named_if_all_others_differ_from_it() -> None:
    errors = {name: stale(name, NOW + 5 * number, NOW - 180) for number, name in enumerate(("ch-1", "de-1", "is-1"))}
    said = about_clocks(errors, errors)
    assert said.startswith("this machine's clock is about 3 min")
    assert said.endswith(" behind the clocks of ch-1, de-1, is-1")
    assert "ahead of this machine's" in errors["ch-1"].message


def test_another_clock_is_named_if_it_is_the_only_one() -> None:
    wrong = stale("is-1", NOW - 600, NOW)
    assert "the window of is-1 is not current: its clock is about" in wrong.message
    assert wrong.message.endswith("behind this machine's")
    others = {"is-1": wrong, "ch-1": None, "de-1": RefusedError(Reason.POLICY, "no")}
    assert about_clocks(others, others) == ""
    assert about_clocks({"is-1": wrong}, ["is-1"]) == ""
    both = {"is-1": wrong, "ch-1": stale("ch-1", NOW + 600, NOW)}
    assert about_clocks(both, both) == ""


@pytest.mark.parametrize("ahead", ["", "soon", "1.5", "9" * 20])
def test_a_malformed_difference_names_no_clock(ahead: str) -> None:
    errors = dict.fromkeys(("ch-1", "is-1"), RefusedError(Reason.STALE, "old", details={"clock_ahead": ahead}))
    assert about_clocks(errors, errors) == ""


@pytest.mark.parametrize(("ahead", "said"), [(600, "10 min ahead of"), (-600, "10 min behind"), (5, None)])
def test_a_caller_learns_that_its_clock_and_the_servers_differ(
    ahead: int, said: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time, "time", lambda: NOW + ahead)
    status = to_status(RefusedError(Reason.NOT_YET_VALID, "not yet valid", next_step="Wait until then."))
    trailing = grpc.aio.Metadata((STATUS_KEY, status.SerializeToString()), (NOW_KEY, str(NOW)))
    error = grpc.aio.AioRpcError(grpc.StatusCode.PERMISSION_DENIED, grpc.aio.Metadata(), trailing, "")
    found = from_rpc_error(error, "coordinator main")
    if said is None:
        assert "clock" not in str(found.as_dict())
    else:
        assert found.details["clock"] == f"this machine's clock is {said} that of coordinator main"
        assert "clock" in found.next_step
