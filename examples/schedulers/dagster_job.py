"""Runs a job's folder once for each day: ``dagster job execute -f dagster_job.py -c run.yaml``.

It uses your default profile, and the key in ``KEYQUORUM_KEY``. Terminating the run cancels the job.
"""

import os

import dagster

import keyquorum


class Nightly(dagster.Config):
    folder: str
    day: str


@dagster.op
def run_abroad(config: Nightly) -> str:
    with keyquorum.connect() as client:
        job = client.submit(
            config.folder, key=os.environ["KEYQUORUM_KEY"], idempotency_key=config.day, rerun_failed=True
        )
        with client.cancel_on_error(job), client.result(job) as result:
            result.save(f"result-{config.day}-{job.id}")
    return job.id


@dagster.job
def nightly():
    run_abroad()
