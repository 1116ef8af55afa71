"""``hf://`` says why it has no model. tests/e2e/jobs/test_pipeline_example.py runs the real ``hf``."""

from pathlib import Path

import pytest

from keyquorum.data.hub import download_snapshot
from keyquorum_core.errors import KeyquorumError


@pytest.mark.parametrize(
    ("address", "script", "said"),
    [
        ("hf://--help/x", "", "invalid address"),
        ("hf://a/b", "", "`hf` is missing"),
        ("hf://a/b@v1", "exit 1", "could not download a/b"),
        ("hf://a/b", "true", "no file of a/b"),  # an empty answer must not mean the current folder
        ("hf://a/b", 'test -z "$KEYQUORUM_PASSPHRASE"', "no file of a/b"),
    ],
)
def test_a_failed_download_names_its_cause(tmp_path, monkeypatch, address, script, said):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", "not for other programs")
    if script:
        (tmp_path / "hf").write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / "hf").chmod(0o700)
    with pytest.raises(KeyquorumError, match=said):
        download_snapshot(Path(address), ())
