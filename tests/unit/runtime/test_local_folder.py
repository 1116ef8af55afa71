"""Places that are folders on this machine, as paths or URLs."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from keyquorum_coordinator.storage.objects import open_objects
from keyquorum_core.errors import MalformedError
from keyquorum_runtime.disk.files import local_folder


def test_paths_and_file_urls_are_folders_and_other_urls_are_not() -> None:
    assert local_folder("ledger") == Path("ledger")
    assert (
        local_folder("file:///srv/my%20ledger")
        == local_folder("file://localhost/srv/my ledger")
        == Path("/srv/my ledger")
    )
    assert local_folder("s3://bucket/ledger") is None


@pytest.mark.parametrize("place", ["file://host/srv", "file://", "file:///srv?x=1"])
def test_a_file_url_of_another_machine_is_refused(place: str) -> None:
    with pytest.raises(MalformedError):
        local_folder(place)


def test_an_object_under_a_file_url_is_synced_with_its_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced = []
    monkeypatch.setattr(os, "fsync", lambda file: synced.append(os.fstat(file).st_ino))
    open_objects(tmp_path.as_uri()).put("jobs/part", b"data")
    assert synced == [each.stat().st_ino for each in (tmp_path / "jobs/part", tmp_path / "jobs", tmp_path)]


def test_a_missing_object_does_not_keep_others_from_being_deleted(tmp_path):
    objects, paths = open_objects(str(tmp_path)), [f"job/{number}/part" for number in range(30)]
    for path in paths[1:]:
        objects.put(path, b"data")
    objects.delete(paths)
    assert objects.paths("job") == []
