"""Processes of earlier releases work together with today's, and a cluster is upgraded in any order while jobs run.

The suite goes through one order; ``make soak`` through others, with every mixture on the way.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from keyquorum_core.datasets.body import MAGIC
from tests.support import releases
from tests.support.cluster import eventually
from tests.support.processes.mixed import KEY, MixedCluster, mixed_cluster

pytestmark = pytest.mark.slow

CUSTODIANS = ("ch-1", "de-1", "is-1")


def test_a_cluster_is_upgraded_while_it_is_used(tmp_path: Path) -> None:
    with mixed_cluster(tmp_path) as mixed:
        file = mixed.encrypt(old=True)

        mixed.upgrade("ch-1", "de-1")
        mixed.run_job()
        mixed.decrypt(mixed.encrypt())
        mixed.refused(lambda client: client.key_rotate(KEY))

        mixed.upgrade("coordinator")
        mixed.run_job(old=True)
        mixed.decrypt(mixed.encrypt(), old=True)
        mixed.refused(lambda client: client.key_rotate(KEY))

        mixed.upgrade("is-1", "gpu-1")
        sealed = mixed.encrypt()
        assert _is_sealed(sealed), "the first release's epoch gets its sealing key on demand"
        with mixed.connect() as client:
            assert client.key_rotate(KEY).absent == ()
        mixed.decrypt(file)
        mixed.decrypt(sealed)


@pytest.mark.soak
@pytest.mark.parametrize(
    "order",
    [(("ch-1",), ("de-1", "is-1")), (("coordinator",), ("is-1",))],
    ids=["under its coordinator", "with its custodians"],
)
def test_keys_rotate_beside_release_3(tmp_path: Path, order: tuple[tuple[str, ...], ...]) -> None:
    """That release first tries a rotation without signatures."""
    with mixed_cluster(tmp_path, releases.THIRD) as mixed:
        for epoch, names in enumerate(order, start=2):
            mixed.upgrade(*names)
            with mixed.connect() as client:
                rotated = client.key_rotate(KEY)
            assert (rotated.epoch, rotated.absent, rotated.stale) == (epoch, (), ())
            mixed.run_job()
        assert mixed.ask_old("key", "rotate", KEY)["epoch"] == 4
        mixed.run_job(old=True)


def _is_sealed(file: Path) -> bool:
    """The first release's client cannot read such a file."""
    return file.read_bytes().startswith(MAGIC)


ORDERS = {
    "the coordinator first": (("coordinator",), ("gpu-1",), ("is-1",), ("ch-1", "de-1")),
    "the worker first": (("gpu-1",), CUSTODIANS, ("coordinator",)),
    "one custodian first": (("is-1",), ("coordinator",), ("ch-1",), ("de-1",), ("gpu-1",)),
}


@pytest.mark.soak
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("order", ORDERS)
def test_every_mixture_runs_jobs(tmp_path: Path, order: str) -> None:
    with mixed_cluster(tmp_path) as mixed:
        files = [mixed.encrypt(old=True)]
        for names in ORDERS[order]:
            mixed.upgrade(*names)
            files.append(mixed.encrypt())
            for old in (False, True):
                mixed.run_job(old=old)
                for file in files:
                    mixed.decrypt(file, old=old and not _is_sealed(file))
            if {"coordinator", *CUSTODIANS} <= {*mixed.outdated}:  # all that take part have the same release
                with mixed.connect() as client:
                    assert client.key_rotate(KEY).epoch == 2
            elif {"coordinator", *CUSTODIANS} & {*mixed.outdated}:
                _try_ceremonies(mixed)
        with mixed.connect() as client:
            assert client.key_rotate(KEY).absent == ()
            assert client.key_create("another").absent == ()
        for file in files:
            mixed.decrypt(file)


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_a_custodian_that_missed_a_rotation_is_repaired_once_all_are_upgraded(tmp_path: Path) -> None:
    with mixed_cluster(tmp_path) as mixed:
        mixed.process("is-1").stop()
        mixed.ask_old("key", "rotate", KEY)
        for name in ("is-1", "ch-1", "coordinator", "de-1"):
            with mixed.connect() as client:
                assert client.key(KEY).stale == ("is-1",)
            mixed.upgrade(name)
            mixed.run_job()
        with mixed.connect() as client:
            eventually(lambda: not client.key(KEY).stale, "is-1 is repaired", 120)


def _try_ceremonies(mixed: MixedCluster) -> None:
    mixed.refused(lambda client: client.key_rotate(KEY))
    mixed.refused(lambda client: client.key_create("another"))
