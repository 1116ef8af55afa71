"""Requests and reviewed results on a real cluster. alice is the laboratory, and the coordinator helps her."""

import asyncio
import contextlib
import io
import json
import re
import shlex
import shutil
import time
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from playwright.async_api import expect

import keyquorum
from keyquorum import Reason
from keyquorum.addons.recovery.folder import RecoveryFolder
from keyquorum.addons.recovery.store import locked_in_store
from keyquorum.cli import run
from keyquorum.cluster.files.keyfiles import unlock
from keyquorum.sharing.reviews import methods
from keyquorum_coordinator.sharing.reviews_api import MAX_WAITING
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.request import Mailbox
from keyquorum_core.errors import UnavailableError
from keyquorum_core.recovery.answer import RecoveryAnswer
from keyquorum_core.recovery.combining import Keys
from keyquorum_custodian.operator.backup_answers import draft_answer
from keyquorum_custodian.operator.backup_files import backup_running
from tests.support.ceremonies import refused
from tests.support.cluster import eventually
from tests.support.custodian import PASSPHRASE
from tests.support.processes.console import browsing, check_looks, console_of, needs_chromium
from tests.support.rights.clean_room import COPY, START, new_owner, room, running

__all__ = ["room", "running"]
pytestmark = pytest.mark.slow

EXAMPLE = Path(__file__).parents[3] / "examples" / "clean_room"


def test_the_grantee_cannot_tell_two_held_results_apart_and_gets_only_the_approved_one(room):
    lab, ward = room.lab, room.ward
    quiet = room.run(START, review_outputs=True)
    loud = room.run(COPY + "open(out + '/more', 'w').write('x' * 99999)\nsys.exit(77)", review_outputs=True)

    def seen(job):
        assert refused(Reason.APPROVAL, lab.result, job).kind == "state"
        sizes = room.sql("SELECT kind, committed FROM artifacts WHERE job_id = ? AND kind != 'bundle' ORDER BY 1", job)
        told = json.dumps(lab.telemetry(job).as_dict())
        return lab.job(job).state, b"".join(lab.logs(job)), sizes, re.findall(r'usage|"exit_code": \d+', told)

    assert seen(quiet) == seen(loud)
    refused(Reason.NOT_FOUND, room.clinic.grant_review, loud)
    with ward.grant_review(loud) as review:
        assert (review.files["copy"], review.log) == (b"Patient of ward", b"Patient of ward\n")
    refused(Reason.DIGEST, ward.grant_approve, quiet, review.digest)
    ward.grant_refuse(loud, "it copies a record")
    assert "it copies a record" in refused(Reason.APPROVAL, lab.result, loud).message

    room.approve(ward, quiet)
    with lab.result(quiet) as result:
        assert not result.files
    (approval,) = room.sql("SELECT decision FROM held_results WHERE job_id = ?", quiet)
    room.sql("UPDATE held_results SET decision = ? WHERE job_id = ?", *approval, loud)
    refused(Reason.APPROVAL, lab.result, loud)

    room.sql("UPDATE held_results SET decision = ? WHERE job_id = ?", b"", loud)
    room.approve(ward, loud)
    with refused(Reason.JOB_FAILED, lab.result, loud).result as result:
        assert (result.exit_code, result.files["copy"]) == (77, b"Patient of ward")
    assert [each.job_id for each in ward.grant_uses("set")] == [quiet, loud]
    assert not room.clinic.grant_uses("set")
    for path in room.running.layout.coordinator.rglob("*"):
        with contextlib.suppress(OSError):
            assert not re.search(b"Patient|laboratory's method|copies a record", path.read_bytes()), path


def test_only_an_approved_result_opens_without_a_cluster(room, tmp_path):
    layout = room.running.layout
    approved, waiting = (room.run(COPY, review_outputs=True) for _ in range(2))
    room.approve(room.ward, approved)
    owner = unlock(layout.root / "alice.key.json", "owner", None, layout.owner_passphrase.read_text())
    store, names = layout.coordinator / "artifacts", [f"jobs/{job}" for job in (approved, waiting)]
    # Only the worker's call waits for a job's last record. The owner can see the end a moment earlier.
    eventually(lambda: set(names) <= {each.name for each in locked_in_store(store, owner)[0]}, "both have a record")
    stored, damaged = locked_in_store(store, owner)
    wanted = [next(locked for locked in stored if locked.name == name) for name in names]
    folder = RecoveryFolder(tmp_path, owner)
    heard = folder.ask(wanted).spoken
    request = folder.request()
    vault = RecipientKey.generate()
    answers = []
    for name, _ in layout.custodians:
        asyncio.run(backup_running(layout.custodian(name), [vault.public], tmp_path / name))
        answers.append(RecoveryAnswer(draft_answer(tmp_path / name, vault, request).seal(heard), request))
    opened, closed = folder.open(wanted, Keys(request, folder.one_time_key(request), answers))
    assert (damaged, opened.error) == ({}, None)
    assert (opened.out / "copy").read_bytes() == b"Patient of ward"
    assert (closed.error.reason, closed.out.exists()) == (Reason.APPROVAL, False)


def test_under_limits_a_failed_job_delivers_no_file_even_after_review(room):
    job = room.run(COPY + "sys.exit(77)", review_outputs=True, outputs={"copy": 100})
    room.approve(room.ward, job)
    with refused(Reason.JOB_FAILED, room.lab.result, job).result as result:
        assert (result.exit_code, len(result.files), b"Patient" in result.log) == (1, 0, False)

    async def page():
        layout = room.running.layout
        async with console_of(layout.profile, layout.owner_passphrase.read_text()) as console, asyncio.timeout(60):
            while True:
                if "<h2>Outcome" in (text := (await console.http.get(f"/view/jobs/{job}")).text):
                    return text
                await asyncio.sleep(0.2)

    shown = asyncio.run(page())
    assert (">held<" in shown, "exit code" in shown) == (True, False)


def test_with_two_data_owners_each_needs_the_others_consent_and_the_grantee_needs_both(room):
    lab, ward, clinic, digests = room.lab, room.ward, room.clinic, room.digests
    folder = room.job(COPY, f'{digests["ward"]} = "/data/a"\n{digests["clinic"]} = "/data/b"')
    for name, owner in (("ward", ward), ("clinic", clinic)):
        room.approve(owner, lab.grant_request(f"{name}/set", folder, entry=digests[name], review_outputs=True).id)
    job = lab.submit(folder, key=room.running.key).id
    lab.wait(job, timeout=240)
    refused(Reason.APPROVAL, clinic.grant_review, job)  # the clinic may be the laboratory's accomplice
    refused(Reason.MALFORMED, lambda: ward.grant_show(job, to="alice"))
    clinic.grant_show(job, to="ward")
    room.approve(ward, job)
    refused(Reason.APPROVAL, lab.result, job)
    refused(Reason.APPROVAL, clinic.grant_review, job)
    ward.grant_show(job, to="clinic")
    room.approve(clinic, job)
    with lab.result(job) as result:
        assert dict(result.files) == {"copy": b"Patient of ward"}


def test_a_request_cannot_show_other_files_than_its_digest_covers(room, monkeypatch):
    harmless, write_code = methods.read_folder(room.job(START)), methods.write_code

    def write_other_code(sink, folder, *rest):
        private_part = folder.files[0]
        return write_code(sink, replace(harmless, files=(private_part, *harmless.files)), *rest)

    monkeypatch.setattr(methods, "write_code", write_other_code)
    reports = []
    asked = room.lab.grant_request("ward/set", room.job(COPY), progress=reports.append).id
    assert (reports[-1].stage, reports[-1].done) == ("upload", reports[-1].total)
    assert "files are not those" in refused(Reason.DIGEST, room.ward.grant_review, asked).message
    room.ward.grant_refuse(asked, "damaged")
    assert [(each.state, each.answer) for each in room.lab.grant_reviews() if each.id == asked] == [
        ("refused", "damaged")
    ]


def test_the_coordinator_cannot_put_in_its_own_key_or_sender(room, monkeypatch):
    folder, forger = room.job(START), Identity.generate()
    (genuine,) = room.sql("SELECT envelope FROM mailboxes WHERE owner = 'ward'")
    forged = Mailbox(forger.public, RecipientKey.generate().public).sign(forger)
    room.sql("UPDATE mailboxes SET envelope = ? WHERE owner = 'ward'", forged)
    refused(Reason.UNKNOWN_OWNER, room.lab.grant_request, "ward/set", folder)
    room.sql("UPDATE mailboxes SET envelope = ? WHERE owner = 'ward'", *genuine)

    asked = room.lab.grant_request("ward/set", folder).id
    ((envelope,),) = room.sql("SELECT envelope FROM grant_requests WHERE request_id = ?", asked)
    other = replace(methods.GrantRequest.open(envelope), sender_identity=forger.public)
    change = "UPDATE grant_requests SET envelope = ?, request_id = ? WHERE request_id = ?"
    room.sql(change, other.sign(forger), other.id, asked)
    refused(Reason.UNKNOWN_OWNER, room.ward.grant_review, other.id)
    room.lab.grant_withdraw(other.id)


def test_approving_a_request_again_adds_no_runs(room, monkeypatch):
    """The coordinator keeps the grant, but reports a failure, so that the owner repeats the approval."""
    asked = room.lab.grant_request("ward/set", room.job(START + "# once"), runs=1).id
    before = {each.id for each in room.lab.grants()}
    with monkeypatch.context() as lying:
        lying.setattr(methods.ReviewMethods, "_decide", AsyncMock(side_effect=UnavailableError(Reason.UNAVAILABLE, "")))
        refused(Reason.UNAVAILABLE, room.approve, room.ward, asked)
    later = time.time() + 5
    monkeypatch.setattr(room.ward._async._session, "clock", lambda: later)
    granted = room.approve(room.ward, asked).answer
    assert {each.id for each in room.lab.grants()} - before == {granted}


@pytest.mark.parametrize("named", ["by name", "by digest"])
def test_a_request_is_not_refused_while_its_grant_is_in_force(room, monkeypatch, named):
    """The coordinator keeps the grant, reports a failure, and hides the grant. The owner then decides otherwise."""
    data, now = "ward/set" if named == "by name" else f"ward/{room.digests['ward']}", time.time() + 1
    monkeypatch.setattr(room.lab._async._session, "clock", lambda: now)  # a second that no earlier request has
    folders = (room.job(f"{START}# {each} {named}", f'"{data}" = "/data/a"') for each in ("granted", "other"))
    asked, of_that_second = (room.lab.grant_request(data, each).id for each in folders)
    with monkeypatch.context() as lying:
        lying.setattr(methods.ReviewMethods, "_decide", AsyncMock(side_effect=UnavailableError(Reason.UNAVAILABLE, "")))
        refused(Reason.UNAVAILABLE, room.approve, room.ward, asked)
    (granted,) = (each.id for each in room.lab.grants() if each.grant.nonce == asked)
    with monkeypatch.context() as lying:
        lying.setattr(methods.GrantMethods, "grants", AsyncMock(return_value=()))
        assert granted in refused(Reason.STATE, room.ward.grant_refuse, asked, "no").next_step
    room.ward.grant_refuse(of_that_second, "no")
    room.ward.grant_revoke(granted)
    room.ward.grant_refuse(asked, "no")


def test_a_result_is_not_refused_after_an_approval_that_seemed_to_fail(room, monkeypatch):
    """The coordinator gives the share to the grantee, reports a failure, and would accept a refusal."""
    job, decide = room.run(COPY, review_outputs=True), methods.ReviewMethods._decide

    async def lying(*given):
        await decide(*given)
        raise UnavailableError(Reason.UNAVAILABLE, "")

    with monkeypatch.context() as patch:
        patch.setattr(methods.ReviewMethods, "_decide", lying)
        refused(Reason.UNAVAILABLE, room.approve, room.ward, job)
    with room.lab.result(job) as result:
        assert result.files["copy"] == b"Patient of ward"
    room.sql("UPDATE held_results SET decision = ? WHERE job_id = ?", b"", job)
    with keyquorum.connect(room.profiles["ward"], passphrase=PASSPHRASE) as later:
        assert "approved" in refused(Reason.STATE, later.grant_refuse, job, "it copies a record").message


def test_a_request_from_the_future_gets_no_grant(room, monkeypatch):
    """Its grant would outlive the check that ends older grants at a restored custodian."""
    later = time.time() + 3600
    monkeypatch.setattr(room.lab._async._session, "clock", lambda: later)
    asked = room.lab.grant_request("ward/set", room.job(START)).id
    refused(Reason.NOT_YET_VALID, room.approve, room.ward, asked)
    room.lab.grant_withdraw(asked)


def test_the_review_warns_of_data_sets_that_it_cannot_show(room):
    other = f'"ward/set" = "/data/a"\n{"e" * 64} = "/plugins"'
    for folder, warned in ((room.job(START), False), (room.job(START, other), True)):
        with room.ward.grant_review(asked := room.lab.grant_request("ward/set", folder).id) as review:
            assert any("/plugins" in each and "code" in each for each in review.warnings) is warned
        room.lab.grant_withdraw(asked)


def test_a_sender_can_store_only_a_few_requests(room):
    folder = room.job(START)
    asked = [room.clinic.grant_request("ward/set", folder).id for _ in range(MAX_WAITING)]
    refused(Reason.QUOTA, room.clinic.grant_request, "ward/set", folder)
    refused(Reason.NOT_FOUND, room.lab.grant_withdraw, asked[0])
    for each in asked:
        room.clinic.grant_withdraw(each)
        assert not list((room.running.layout.coordinator / "artifacts" / "requests" / each).rglob("*"))


@needs_chromium
def test_the_console_shows_a_hostile_request_as_text_and_approves_it(room):
    folder = room.job(START + "# <script>alert(1)</script> \x1b[2J \u202e\rhidden()\n")
    asked = room.lab.grant_request("ward/set", folder, outputs={"mean": 16}, runs=3, note="<b>please</b>").id

    async def browse():
        async with console_of(room.profiles["ward"], PASSPHRASE) as console, browsing(console.link) as page:
            await page.get_by_role("navigation").get_by_role("link", name="Grants").click()
            await expect(page.get_by_role("link", name=asked)).to_be_visible()
            await check_looks(page, "grants")
            await page.get_by_role("link", name=asked).click()
            await expect(page.locator("pre")).to_contain_text("<script>alert(1)</script> \\u{1b}[2J \\u{202e}\\u{d}")
            await check_looks(page, "review")
            await page.get_by_label("I have read every file").check()
            await page.get_by_role("button", name="Approve").click()
            await expect(page.get_by_role("heading", name="Approved")).to_be_visible()
            await page.get_by_role("link", name="All grants").click()
            await page.get_by_role("link", name="uses").first.click()
            await expect(page.get_by_role("heading", name="Uses of a data set")).to_be_visible()

    asyncio.run(browse())
    (answer,) = [each.answer for each in room.lab.grant_reviews() if each.id == asked]
    (grant,) = [each.grant for each in room.lab.grants() if each.id == answer]
    assert (grant.outputs, grant.runs, grant.data_sha256) == ({"mean": 16}, 3, room.digests["ward"])
    assert grant.entrypoint_sha256 == room.lab.grant_digest(folder)


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.mark.timeout(900)
def test_the_example_runs_as_its_readme_says(running, tmp_path, monkeypatch, capsys):
    """It downloads scikit-learn's wheels with pip."""
    monkeypatch.chdir(shutil.copytree(EXAMPLE, tmp_path / "example"))
    commands = re.findall(r"^keyquorum (.*) --profile (\w+)$", (EXAMPLE / "README.md").read_text(), re.MULTILINE)
    assert len(commands) <= 8
    owners = {
        "hospital": (new_owner(running.layout, "hospital"), PASSPHRASE),
        "lab": (running.layout.profile, running.layout.owner_passphrase.read_text()),
    }
    job = ""
    with running.connect() as lab:
        lab.key_create("shared")
        for command, who in commands:
            monkeypatch.setenv("KEYQUORUM_PASSPHRASE", owners[who][1])
            monkeypatch.setattr("sys.stdin", Terminal("approve\n"))
            status = run([*shlex.split(command.replace("JOB", job)), "--profile", str(owners[who][0])])
            assert status == 0, (command, capsys.readouterr())
            if command.startswith("job submit"):
                job = lab.jobs(limit=1)[0].id
                lab.wait(job, timeout=600)
                refused(Reason.APPROVAL, lab.result, job)
    shown, model = capsys.readouterr().out, json.loads(Path("results/model.json").read_text())
    assert "  | model = LogisticRegression()" in shown
    assert "scikit_learn-" in shown
    assert f"  | {json.dumps(model)}" in shown.replace("\n    | ", "")
    assert (model["patients"], model["auc"] > 0.7, model["weights"]["age"] > 0) == (200, True, True)
