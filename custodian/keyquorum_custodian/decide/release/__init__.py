"""Decides whether this custodian releases a share (docs/spec/release.md). Begin with the table ``checks.CHECKS``.

- ``request``: a request, and what follows from its signed bytes
- ``custodian_state``: what the checks know of this custodian itself
- ``checks``: all checks in their order, and the permit
- ``ledger_entry``: whether the ledger entry describes the release correctly
- ``delegates``: the people and workloads that act for an owner
- ``job_starts``: whether a job on a retired epoch began in time
- ``slots``: requests for the keys of small secrets
- ``workers``: whether all views accept a worker's evidence
- ``leases``: whether a worker may get the key, or keep it
- ``policy``: this custodian's own Cedar policies
- ``approvals``: the people who have approved a release
- ``data_sets``: the headers and grants of data sets
- ``rights``: whether a grant or a service is in force
- ``runs``: whether a grant has a run left
- ``quota``: the limit on releases per owner and hour
- ``dry_runs``: the same checks, for a status report
- ``new_data``: whether new data may be sealed to an epoch
"""
