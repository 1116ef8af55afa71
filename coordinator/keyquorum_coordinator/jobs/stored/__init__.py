"""What the coordinator keeps about a job: its row, its states and its artifacts.

- ``store``: the table of jobs
- ``records``: a stored job and its events, as values
- ``states``: the states of a job, and the allowed moves
- ``row_updates``: changes to a job's row inside a transaction
- ``deadlines``: jobs whose time is up
- ``reports``: stores the reports that say something new, many in one transaction
- ``heartbeats``: reports that say nothing new
- ``uncommitted``: uncommitted jobs, and the limit of unfinished jobs
- ``idempotency``: of the jobs with one idempotency key, only one is committed
- ``ledger_entries``: the ledger's leaves about jobs
- ``artifacts``: encrypted uploads and results
- ``uploads``: an upload in progress
- ``inline_artifacts``: artifacts that travel inside other calls
- ``block_artifacts``: signed URLs for the blocks of artifacts
- ``live_artifacts``: live logs and checkpoints
- ``gpu_time``: for how long each owner's jobs have held GPUs
- ``gpu_tables``: the table of those times
- ``ranks``: the ranks of a job on several machines
- ``rank_tables``: the ranks of jobs on several machines
"""
