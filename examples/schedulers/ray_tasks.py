"""Runs keyquorum jobs as Ray tasks:  python ray_tasks.py --gpus 1 JOB…"""

import argparse
import subprocess
import sys

import ray

STOPPED = 75


@ray.remote(max_retries=3, retry_exceptions=[InterruptedError])
def run(job: str, folder: str) -> int:
    """Returns the job's exit code. The worker uses the GPUs that Ray has put into CUDA_VISIBLE_DEVICES."""
    status = subprocess.call(["keyquorum-worker", "run", "--dir", folder, "--job", job])  # noqa: S607
    if status == STOPPED:
        raise InterruptedError(job)  # the next try continues from the checkpoint
    return status


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("jobs", nargs="+")
    parser.add_argument("--gpus", type=int, default=0, help="for each job")
    parser.add_argument("--dir", default="/etc/keyquorum", help="the worker's folder on each node")
    given = parser.parse_args()
    statuses = ray.get([run.options(num_gpus=given.gpus).remote(job, given.dir) for job in given.jobs])
    for job, status in zip(given.jobs, statuses, strict=True):
        print(job, status)
    sys.exit(max(statuses))
