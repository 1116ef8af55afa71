"""Fetches, verifies and decrypts what a job returns.

- ``outcome``: the coordinator's answer for a finished job
- ``verify``: all checks of a result
- ``results``: fetches and decrypts a result
- ``gpus``: the model of a job's GPUs, and whether evidence proves it
- ``diagnosis``: finds the cause of a failure in its log
- ``piping``: decrypts a result while it is downloaded
- ``held``: opens a result that was held for review
- ``logs``: the log of a job, also while it runs
- ``telemetry``: verifies a worker's reports
"""
