"""The week as a Prefect flow: ``python home/flow.py WEEK``. It uses your default profile, and needs ``hf``.

Running it again for the same week repeats no job, and makes no second version. Cancelling the run cancels its job.
"""

import sys
import tempfile
from pathlib import Path

from prefect import flow, task

import keyquorum
from keyquorum.prepare import prepare

HOME = Path(__file__).resolve().parent
LABELS = {"key": "demo", "classification": "research"}
MODEL = "hf://sentence-transformers/all-MiniLM-L6-v2@1110a243fdf4706b3f48f1d95db1a4f5529b4d41"


@task
def push_tickets(client):
    with tempfile.TemporaryDirectory() as folder:
        prepare(client.profile, HOME / "tickets.toml", HOME / "tickets.csv", safe := Path(folder, "safe.csv"))
        return client.data_push(safe, name="tickets", new_version=True, **LABELS)


@task
def push_model(client):
    files = ["config.json", "tokenizer.json", "model.safetensors"]
    return client.data_push(MODEL, include=files, name="base", new_version=True, **LABELS)


@task(task_run_name="{command}")
def submit(client, week, command, inputs, output):
    return client.submit(
        HOME.parent,
        key=LABELS["key"],
        entrypoint=command,
        data={each.reference: f"/data/{each.name}" for each in inputs},  # exact versions, since weeks may overlap
        outputs={output: output} if output else None,
        idempotency_key=f"{command} {week}",
        rerun_failed=True,
    )


@task
def fetch(client, job):
    with client.result(job) as result:
        print(result.log.decode(), end="")
        return result.outputs


@task
def serve(client):
    if any((each.name, each.state) == ("triage", "active") for each in client.services()):
        return client.service_update(HOME.parent, until="8d")
    return client.service_create(HOME.parent, key=LABELS["key"], until="8d")


@flow
def weekly(week):
    with keyquorum.connect() as client:

        def step(command, *inputs, output=None):
            job = submit(client, week, command, inputs, output)
            with client.cancel_on_error(job):
                return fetch(client, job).get(output)

        tickets, base = push_tickets(client), push_model(client)
        splits = step("preprocess", tickets, base, output="splits")
        tuned = step("fine-tune", splits, base, output="tuned")
        step("evaluate", splits, base, tuned)
        serve(client)


if __name__ == "__main__":
    weekly(sys.argv[1])
