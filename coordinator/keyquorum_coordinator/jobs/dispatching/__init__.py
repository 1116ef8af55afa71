"""Chooses a worker for each job.

- ``dispatch``: gives ready jobs to waiting workers, and explains what the other jobs wait for
- ``gathering``: starts all ranks of a job together
- ``queue``: the order of ready jobs
- ``matching``: whether a worker can run a job
- ``causes``: whether the job, the worker or the cluster is the reason for a refusal
- ``workers``: what the coordinator knows about its workers
- ``quarantine``: workers that get no jobs
"""
