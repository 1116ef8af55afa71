"""Manages each job from its admission to its end.

- ``admission``: checks a new job
- ``ranks``: the calls of the machines of one job
- ``retention``: deletes finished jobs, and expires abandoned submits
- ``telemetry``: encrypted reports of workers
- ``policy``: this coordinator's own Cedar policies
- ``stored``: what the coordinator keeps about a job: its row, states and artifacts
- ``dispatching``: chooses a worker for each job
- ``releasing``: asks the custodians for a job's keys, and records it
- ``channels``: joins callers with running jobs and services
"""
