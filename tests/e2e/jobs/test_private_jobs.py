"""Real jobs and a real service carry marks. No node's folder or log shows them, and their owner still sees them."""

import shutil

import pytest

import keyquorum
from keyquorum_core.job.manifest import PRIVATE_ENTRYPOINT
from tests.support.agents import Agent, describe
from tests.support.cluster import deciding, eventually, operator_of
from tests.support.samples.marks import files_with, forms_of
from tests.support.software import write

pytestmark = pytest.mark.slow

MARK = "TAKEOVER_OF_ACME_4711"
COMMAND = ("python", f"{MARK}.py", MARK)
PROGRAM = f"import os, sys; print(sys.argv[1] == os.environ['{MARK}'] == open('{MARK}').read())"
FILES = {f"{MARK}.py": PROGRAM, MARK: MARK}
SETTINGS = f'entrypoint = {list(COMMAND)}\nenv.{MARK} = "{MARK}"\n'
JOB = FILES | {"job.toml": f'classification = "research"\nregions = ["eu"]\n{SETTINGS}'}


def shown(running):
    layout = running.layout
    folders = layout.coordinator, *(layout.custodian(name) for name, _ in layout.custodians)
    logs = [each.name for each in running.cluster.processes if MARK in each.log.read_text()]
    return files_with(forms_of(MARK), *folders) + logs


def test_no_node_sees_a_mark_and_the_owner_does(running, tmp_path):
    folder = write(tmp_path / "job", JOB)
    with running.connect() as client:
        jobs = [each.id for each in client.submit_array(folder, "0-1", key=running.key).values()]
        for job in jobs:
            with client.result(job) as result:
                assert (result.log, result.manifest.entrypoint) == (b"True\n", COMMAND)
        listed = {each.array_index: each for each in client.jobs(limit=2)}
        assert [(listed[index].id, listed[index].manifest.entrypoint) for index in (0, 1)] == [
            (x, COMMAND) for x in jobs
        ]

        # The worker's statement is public, so the program that is missing is named only in the log.
        for program in (MARK, f"./{MARK}"):
            with pytest.raises(keyquorum.JobFailedError) as failed:
                client.result(client.submit(folder, key=running.key, entrypoint=[program]).id)
            with failed.value.result as result:
                assert MARK.encode() in result.log

        service = describe(tmp_path / "service", "marked", SETTINGS + "logs = true", files=FILES)
        client.service_create(service, key=running.key, until="1h")
        with Agent(running.layout, "exec", "alice/marked") as agent:
            agent.ends(0, "True")
        client.service_revoke("marked")
    assert shown(running) == []

    # Another machine has the command once it has opened the result.
    shutil.rmtree(running.layout.root / "state" / "jobs")
    with running.connect() as client:
        unopened = client.job(jobs[1])
        assert (unopened.manifest.entrypoint, unopened.array_index) == (PRIVATE_ENTRYPOINT, 1)
        client.result(jobs[1]).close()
        assert client.job(jobs[1]).manifest.entrypoint == COMMAND


def test_a_failure_names_the_files_that_were_left_out(running, tmp_path):
    program = {f"{MARK}.py": "open('weights/model.pt')", ".gitignore": "weights/\n*.csv"}
    folder = write(tmp_path / "job", JOB | program | {"weights/model.pt": "", "a.csv": ""})
    with running.connect() as client:
        job = client.submit(folder, key=running.key)
    with running.connect() as client:
        with pytest.raises(keyquorum.JobFailedError, match=r"Left out of its folder: weights/, a\.csv") as caught:
            client.result(job.id)
        caught.value.result.close()
        client.result(client.submit(folder, key=running.key, include="weights/").id).close()


def test_a_policy_that_reads_names_needs_the_owners_wish_for_a_public_manifest(running, job):
    rule = '@id("raw") forbid(principal, action, resource is Job) when { resource.unprepared.contains("raw.csv") };'
    given = {"key": running.key, "regions": [running.region]}

    def is_refused():
        with running.connect() as client:
            try:
                client.cancel(client.submit(job, **given).id)
            except keyquorum.RefusedError as error:
                return "cannot be private: the policy for research reads the names" in error.message
        return False

    with deciding(running, operator_of(running), rule, *(name for name, _ in running.layout.custodians)):
        eventually(is_refused, "the custodians state their new policy")
        with running.connect() as client:
            submitted = client.submit(job, private=False, **given)
            client.result(submitted.id).close()
        assert submitted.job.concealed is None
    eventually(lambda: not is_refused(), "the custodians state their old policy")


def test_a_policy_that_lists_the_files_sees_only_their_names(running, tmp_path):
    allowed = '["main.py", "other.py"].containsAll(resource.unprepared)'
    rule = f'@id("listed") forbid(principal, action, resource is Job) unless {{ {allowed} }};'
    settings = f'classification = "research"\nregions = ["eu"]\nentrypoint = "python main.py {MARK}"\n'
    folder = write(tmp_path / "job", {"job.toml": settings, "main.py": f"print('{MARK}')"})
    (extra := shutil.copytree(folder, tmp_path / "extra")).joinpath(MARK).touch()

    def is_refused():
        with running.connect() as client:
            try:
                client.cancel(client.submit(extra, key=running.key).id)
            except keyquorum.RefusedError as error:
                return f"files that it does not list, such as {MARK}" in str(error)
        return False

    with deciding(running, operator_of(running), rule, *(name for name, _ in running.layout.custodians)):
        eventually(is_refused, "the custodians state their new policy")
        with running.connect() as client:
            submitted = client.submit(folder, key=running.key)
            with client.result(submitted.id) as result:
                assert result.log == f"{MARK}\n".encode()
    signed = submitted.job.concealed
    assert (signed.options.files, [each.name for each in signed.subjects]) == (("main.py",), [".keyquorum-manifest"])
    eventually(lambda: not is_refused(), "the custodians state their old policy")
