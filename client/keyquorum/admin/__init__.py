"""The operators' tasks, and the cluster's status.

- ``methods``: the client's methods for the status, for keys and for operators
- ``proposals``: joins a cluster, and signs its documents
- ``recovery_copies``: creates key files, and writes and restores their recovery copies
- ``status``: the status of a cluster
- ``report_pages``: what the HTML reports of drills and audits share
- ``documents``: the operators' signed documents
- ``drills``: drills
- ``event_streams``: follows a ceremony or a drill while the coordinator restarts
- ``hardware``: measurements, evidence and enrolment of hardware
- ``keys``: keys and their ceremonies
- ``policies``: policies
- ``revocations``: revocations
- ``rosters``: rosters and their changes
"""
