"""The parts of the client that differ between operating systems. test_portability.py also runs them as on Windows."""

from __future__ import annotations

import importlib
import pkgutil
from types import SimpleNamespace

import pytest

import keyquorum
from keyquorum.cluster.files import placing
from keyquorum.cluster.files.locking import exclusive
from keyquorum_core.errors import StateError, UnavailableError


def test_every_module_can_be_imported():
    names = [each.name for each in pkgutil.walk_packages(keyquorum.__path__, "keyquorum.")]
    assert len([importlib.import_module(name) for name in names]) > 100


def test_a_file_is_reserved_for_one_user_at_a_time(tmp_path):
    for _ in range(2):
        with exclusive(tmp_path / "state", "monitor"), pytest.raises(StateError, match="another monitor"):
            exclusive(tmp_path / "state", "monitor").__enter__()


def test_a_link_is_not_opened(tmp_path):
    (tmp_path / "link").symlink_to(__file__)
    with pytest.raises(OSError, match="symbolic link"):
        placing.open_unfollowed(str(tmp_path / "link"), 0)


@pytest.mark.parametrize("name", ["C:/evil", "a/b:stream", "NUL", "a/com1.txt", ".. /up", "dot."])
def test_a_result_cannot_name_a_drive_or_a_device_of_windows(tmp_path, monkeypatch, name):
    monkeypatch.setattr(placing, "sys", SimpleNamespace(platform="win32"))
    with pytest.raises(UnavailableError, match="not a valid name"):
        placing.place(tmp_path, name, executable=False).__enter__()
    assert not list(tmp_path.iterdir())
