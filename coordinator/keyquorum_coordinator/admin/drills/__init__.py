"""Drills: rehearsed failures on a canary key, measured and reported (docs/guides/operator/drills.md).

- ``engine``: starts, resumes, cancels and records drills
- ``rehearsal``: one running drill: its faults, checks and timeline
- ``probing``: asks for the canary's key, as an owner does
- ``outages``: the drills *custodian-loss*, *slow-custodian* and *lying-custodian*
- ``ceremonial``: the drills *rotation*, *repair*, *restore* and *coordinator-loss*
- ``firmware``: the drill *firmware*
- ``defences``: the drills *revocation*, *forged-evidence* and *split-view*
- ``schedule``: runs drills at the intervals in coordinator.toml
- ``store``: the table of drills
- ``identity``: the keys with which the coordinator asks for canary keys and signs reports
- ``service``: the gRPC service for operators
"""
