"""Whether this custodian releases a share (docs/spec/release.md). Begin with the table ``checks.CHECKS``.

- ``request``: a request, and what follows from its signed bytes
- ``custodian_state``: what the checks know of this custodian itself
- ``checks``: all checks in their order, and the permit
- ``ledger_entry``: the ledger entry tells auditors the truth
- ``delegates``: members and workloads that act for an owner
- ``job_starts``: a job on a retired epoch began in time
- ``slots``: requests for small secrets
- ``workers``: all views say the same about a worker's evidence
- ``leases``: a worker may get the key, or keep it
- ``policy``: this custodian's own Cedar policies
- ``approvals``: the people who have approved a release
- ``data_sets``: headers and grants
- ``rights``: a grant or a service is in force
- ``runs``: a grant has a run left
- ``quota``: releases per owner and hour
- ``dry_runs``: the same checks for a status
- ``new_data``: an epoch may take new data
"""
