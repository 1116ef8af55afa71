"""Manages each job from its admission to its end.

- ``admission``: checks a new job
- ``store``: the table of jobs
- ``services``: long-running services and their replicas
- ``moves``: changes to a job's row inside a transaction
- ``deadlines``: jobs whose time is up
- ``queue``: the order of ready jobs
- ``dispatch``: gives ready jobs to waiting workers, and explains what the other jobs wait for
- ``matching``: whether a worker can run a job
- ``causes``: whether the job, the worker or the cluster is the reason for a refusal
- ``workers``: what the coordinator knows about its workers
- ``records``: a stored job and its events, as values
- ``states``: the states of a job, and the allowed moves
- ``releases``: passes custodians' answers to owners and workers
- ``grants``: grants, and the data sets that a job may open
- ``leaves``: the ledger's leaves about jobs
- ``artifacts``: encrypted uploads and results
- ``uncommitted``: uncommitted jobs, and the limit of unfinished jobs
- ``retention``: deletes finished jobs, and expires abandoned submits
- ``interim``: live logs and checkpoints
- ``uploads``: an upload in progress
- ``storage_health``: whether database and artifact store work
- ``telemetry``: encrypted reports of workers
- ``policy``: this coordinator's own Cedar policies
- ``denials``: records denials in the ledger
- ``revocations``: ends what operators have revoked
- ``quarantine``: workers that get no jobs
"""
