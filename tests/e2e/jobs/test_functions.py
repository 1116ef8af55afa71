"""Tests ``@keyquorum.job``, which runs a Python function as a job, on a real cluster."""

import importlib
import os
import re
import threading

import numpy as np
import pytest

import keyquorum
from tests.support.software import write

pytestmark = pytest.mark.slow


def doubled(value):
    return 2 * value


@keyquorum.job(memory_mib=512, regions=["eu"])
def power(values, *, times):
    return {"values": values, "sum": values.sum()} if times == 0 else power(doubled(values), times=times - 1)


def test_a_call_runs_as_a_job_with_the_helpers_of_its_module(running, monkeypatch):
    monkeypatch.setenv("KEYQUORUM_PROFILE", str(running.layout.profile))
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", running.layout.owner_passphrase.read_text())
    monkeypatch.setenv("KEYQUORUM_KEY", running.key)
    monkeypatch.setenv("KEYQUORUM_CLASSIFICATION", "research")
    value = power(np.arange(3), times=2)
    assert (value["values"].tolist(), value["sum"], type(value["sum"])) == ([0, 4, 8], 12, np.int64)


def test_a_function_gets_secrets_and_its_owner_sees_its_name(running, monkeypatch):
    def token():
        return os.environ["TOKEN"]

    monkeypatch.setenv("QPU_TOKEN", "hunter2")
    with running.connect() as client:
        options = {"client": client, "key": running.key, "regions": "eu", "classification": "research"}
        remote = keyquorum.job(secrets={"TOKEN": {"env": "QPU_TOKEN"}}, **options)(token)
        job = remote.submit()
        assert remote.result(job) == "hunter2"
        assert [(found.id, found.name) for found in client.jobs(search="token")] == [(job.id, "token")]


def test_a_project_travels_with_its_data_and_the_output_appears_at_home(running, tmp_path, monkeypatch, capsys):
    model = """
        import pathlib, keyquorum
        from chemistry import units

        @keyquorum.job(regions="eu", classification="research")
        def energy():
            print("converged")
            return units.SCALE * int(pathlib.Path(__file__).with_name("basis.json").read_text())
        """
    write(tmp_path / "chemistry", {"__init__.py": "", "basis.json": "3", "units.py": "SCALE = 1", "model.py": model})
    monkeypatch.syspath_prepend(tmp_path)
    energy, chemistry = importlib.import_module("chemistry.model").energy, importlib.import_module("chemistry")
    chemistry.units.SCALE = 2
    with running.connect() as client:
        assert energy.with_options(client=client, key=running.key, modules=[chemistry], show_output=True)() == 6
    replaced = "keyquorum: `chemistry.units.SCALE` now has the caller's value instead of the job's own\n"
    assert capsys.readouterr().out == f"{replaced}converged\n"


def test_mistakes_are_explained_and_objects_need_consent(running):
    def inverse(number):
        return re.compile(str(1 / number))

    with pytest.raises(keyquorum.MalformedError, match="gpus"):
        keyquorum.job(gpu=1)
    with running.connect() as client:
        options = {"client": client, "key": running.key, "regions": "eu", "classification": "research"}
        remote = keyquorum.job(**options)(inverse)
        for argument in (client, threading.Lock()):
            with pytest.raises(keyquorum.MalformedError, match="cannot be sent"):
                remote(argument)
        with pytest.raises(keyquorum.JobFailedError, match="ZeroDivisionError") as failed:
            remote(0)
        assert type(failed.value.__cause__) is ZeroDivisionError
        assert "return re.compile(str(1 / number))" in failed.value.__notes__[0]
        with pytest.raises(keyquorum.RefusedError, match="can run code") as caught:
            remote(3)
        assert keyquorum.job(allow_pickle=True, **options)(inverse).result(caught.value.details["job"]) == inverse(3)
