"""Manages each job from its admission to its end.

- ``admission``: checks a new job
- ``services``: long-running services
- ``places``: which agents may run a service, and why they stopped
- ``ranks``: the calls of the machines of one job
- ``retention``: deletes finished jobs, and expires abandoned submits
- ``telemetry``: encrypted reports of workers
- ``policy``: this coordinator's own Cedar policies
- ``revocations``: ends what operators have revoked
- ``ended``: marks the grants and services that the ledger has ended
- ``stored``: what the coordinator keeps about a job: its row, states and artifacts
- ``dispatching``: chooses a worker for each job
- ``releasing``: asks the custodians for a job's keys, and records it
- ``subjects``: finds jobs and former owners that an operator names
"""
