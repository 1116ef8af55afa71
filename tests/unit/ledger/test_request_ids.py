"""The ids of old releases expire, and all other request ids stay."""

from contextlib import closing

from keyquorum_coordinator.ledger.outbox import release_id, request_id
from keyquorum_coordinator.ledger.stores.entry_store import EntryStore


def test_only_the_ids_of_old_releases_expire(tmp_path):
    with closing(EntryStore(f"sqlite:///{tmp_path}/ledger.db", "demo/ledger")) as store:
        store.create()
        old = [release_id(b"old"), request_id("job.submitted", "job"), b"release" + bytes(25)]
        store.append(0, 0, [(name, b"leaf") for name in old])
        store.retire(0, 65_536, {})
        store.append(65_536, 0, [(release_id(b"recent"), b"leaf")])
        assert store.number_of(old[0]) == 0
        store.retire(65_536, 69_632, {})
        assert [store.number_of(name) for name in (*old, release_id(b"recent"))] == [None, 1, 2, 65_536]
