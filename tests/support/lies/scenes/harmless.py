"""Scenes for what only shows or changes the coordinator's own state."""

from __future__ import annotations

from contextlib import suppress

from tests.support.cluster import KEY
from tests.support.lies.scenes.common import Harmless, Way, fetch, first_line, job_folder, new_key, printed, text_file
from tests.support.lies.scenes.data_sets import as_other, granted, make_room, push, requested
from tests.support.lies.scenes.files import under_a_data_key
from tests.support.lies.scenes.jobs import queued, run_job
from tests.support.lies.scenes.services import served_once, served_with_a_port
from tests.support.lies.stage import CommandFailedError, Person

_PAGES = ("menu", "cluster", "keys", "data", "services", "ceremonies", "drills", "jobs", "grants", "approvals")
_NO_DRILL = "0" * 32


def _commands(*lines: str) -> dict[str, Way]:
    return {" ".join(each.split()[:2]): printed(each) for each in lines}


def _to_seal(me: Person) -> None:
    me.facts.plain, me.facts.to = text_file(me, "plaintext"), me.path()
    me.run(f"key export {KEY} --out {{to}}")


def _cancelled(me: Person) -> None:
    queued(me)
    me.client.cancel(me.facts.id)


def _to_ask_for(me: Person) -> None:
    make_room(me)
    with as_other(me).connected() as other:
        push(other)
    me.facts.data, me.facts.keys = f"{me.other}/{me.name}", me.stage.layout.root / f"{me.other}.pub.json"
    me.facts.job = job_folder(me, f'[data]\n"{me.facts.data}" = "/data/set"')


def _ask(me: Person, **limits: bool) -> None:
    me.facts.request = me.client.grant_request(me.facts.data, me.facts.job, identity=me.facts.keys, **limits).id


def _asked(me: Person) -> None:
    _to_ask_for(me)
    _ask(me)


def _held_for_both(me: Person) -> None:
    """carol's job has used a data set of each other owner, and its result waits for their reviews."""
    with as_other(me).connected() as other, Person(me.stage, "carol", me.name, me.folder).connected() as carol:
        owners = (me, other)
        for each in owners:
            push(each)
        mounts = "".join(f'{each.facts.digest} = "/data/{each.owner}"\n' for each in owners)
        folder = job_folder(me, f"[data]\n{mounts}")
        for each in owners:
            keys, data = me.stage.layout.root / f"{each.owner}.pub.json", f"{each.owner}/{me.name}"
            asked = carol.client.grant_request(
                data, folder, entry=each.facts.digest, identity=keys, review_outputs=True
            )
            with each.client.grant_review(asked.id) as review:
                each.client.grant_approve(asked.id, review.digest)
        me.facts.id = carol.client.submit(folder, key=KEY).id
        carol.client.wait(me.facts.id, timeout=240)


def _browse(me: Person) -> None:
    """A page with an error is a result too."""
    with me.serving("console") as output:
        first_line(output)
        origin, _, code = first_line(output).strip().partition("/#code=")
        token = fetch(f"{origin}/session", {"Authorization": f"Bearer {code}", "Origin": origin}, b"")
        for page in (*_PAGES, "certificates", "calendar", "policy"):
            with suppress(CommandFailedError):
                fetch(f"{origin}/view/{page}", {"Authorization": f"Bearer {token}"})


HARMLESS = [
    Harmless(
        ways={
            "ceremonies": lambda me: me.client.ceremonies(),
            "certificate_offers": lambda me: me.client.certificate_offers(),
            "drills": lambda me: me.client.drills(),
            "drill_cancel": lambda me: me.client.drill_cancel(_NO_DRILL),
            "drill_documents": lambda me: me.client.drill_documents(),
            "gpu_hours": lambda me: me.client.gpu_hours(),
            "job usage": printed("job usage"),
            "workers": lambda me: me.client.workers(),
            "console": _browse,
            **_commands("cluster calendar", "drill list", "key ceremonies", "worker show", "worker list"),
            **_commands(
                f"drill cancel {_NO_DRILL}", "drill prepare {out} {out}-lift", "audit report --from 1d --out {out}"
            ),
        },
        own=False,
    ),
    Harmless(
        prepare=new_key,
        ways={"gateway allow": printed("gateway allow app --key {name} --classification research --config {out}")},
        own=False,
    ),
    Harmless(
        prepare=_to_seal,
        ways={"seal": printed("seal {plain} --to {to} --out {out} --name {name} --classification research")},
    ),
    Harmless(
        prepare=granted,
        ways={
            "data_sets": lambda me: me.client.data_sets(),
            "grants": lambda me: me.client.grants(),
            "grant_uses": lambda me: me.client.grant_uses(me.name),
            "key_backups": lambda me: me.client.key_backups(KEY),
            "key_dependents": lambda me: me.client.key_dependents(KEY),
            "key_retired": lambda me: me.client.key_retired(KEY),
            "key_users": lambda me: me.client.key_users(KEY, 1),
            **_commands("data list", "grant list", "grant uses {name}"),
        },
    ),
    Harmless(
        prepare=under_a_data_key,
        ways={"data_ids": lambda me: me.client.data_ids(me.facts.encrypted, ending=True)},
    ),
    Harmless(
        prepare=run_job,
        ways={
            "job": lambda me: me.client.job(me.facts.id),
            "jobs": lambda me: me.client.jobs(),
            "telemetry": lambda me: me.client.telemetry(me.facts.id),
            "wait": lambda me: me.client.wait(me.facts.id),
            "watch": lambda me: list(me.client.watch(me.facts.id)),
            **_commands("job list", "job show {id}", "job telemetry {id}"),
            **_commands(f"audit exposure tpm2:{'0' * 64} --from 2m"),
        },
    ),
    Harmless(
        prepare=_cancelled,
        ways={"delete": lambda me: me.client.delete(me.facts.id), **_commands("job delete {id}")},
        once=True,
    ),
    Harmless(
        prepare=served_once,
        ways={
            "services": lambda me: me.client.services(),
            "service_scale": lambda me: me.client.service_scale(me.name, 2),
            **_commands("service list", "service scale {name} 2"),
        },
    ),
    Harmless(
        prepare=served_with_a_port,
        ways={
            "service_logs": lambda me: list(me.client.service_logs(me.name)),
            **_commands("service logs {name}"),
            "service_export": lambda me: me.client.service_export(me.name),
            **_commands("service export {name} --out {out}"),
        },
    ),
    Harmless(
        prepare=_to_ask_for,
        ways={
            "grant_request": _ask,
            **_commands("grant request {data} {job} --identity {keys}"),
        },
    ),
    Harmless(prepare=_asked, ways={"grant_reviews": lambda me: me.client.grant_reviews()}),
    Harmless(
        prepare=_asked,
        ways={
            "grant_withdraw": lambda me: me.client.grant_withdraw(me.facts.request),
            **_commands("grant withdraw {request}"),
        },
        once=True,
    ),
    Harmless(
        prepare=requested, ways={"grant_refuse": lambda me: me.client.grant_refuse(me.facts.request, "no")}, once=True
    ),
    Harmless(
        prepare=_held_for_both,
        ways={"grant_show": lambda me: me.client.grant_show(me.facts.id, to=me.other)},
        own=False,
    ),
]
