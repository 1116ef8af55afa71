"""Carries out the operators' tasks, and reports the cluster's status.

- ``ceremonies``: drives key ceremonies
- ``drills``: drills: rehearsed failures on a canary key, measured and reported
- ``keys``: the coordinator's records of key epochs
- ``revocation_subjects``: finds jobs and former owners that an operator names
- ``revocations``: ends what operators have revoked
- ``status``: whether this coordinator can do its work, for the status, the metrics and gRPC's health checks
"""
