"""Runs a job's folder once for each day, however often Prefect retries: ``python prefect_flow.py FOLDER DAY``.

It uses your default profile, and the key in ``KEYQUORUM_KEY``. Cancelling the run cancels the job.
"""

import os
import sys

from prefect import flow, task

import keyquorum


def is_worth_a_retry(task, run, state):
    return getattr(state.result(raise_on_failure=False), "retryable", False)


@task(retries=3, retry_delay_seconds=60, retry_condition_fn=is_worth_a_retry)
def submit(client, folder, day):
    key = os.environ["KEYQUORUM_KEY"]
    return client.submit(folder, key=key, name=f"nightly {day}", idempotency_key=day, rerun_failed=True)


@task(retries=3, retry_delay_seconds=60, retry_condition_fn=is_worth_a_retry)
def fetch(client, job, out):
    with client.result(job) as result:
        result.save(out)


@flow
def nightly(folder, day):
    with keyquorum.connect() as client:
        job = submit(client, folder, day)
        with client.cancel_on_error(job):  # outside the task, so that its retries find the job still running
            fetch(client, job, f"result-{day}-{job.id}")
    return job.id


if __name__ == "__main__":
    print(nightly(*sys.argv[1:]))
