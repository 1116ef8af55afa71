"""The commands for jobs and workers.

- ``job``: submits jobs, and fetches their results
- ``dry_run``: lists the files that a command would send
- ``packed``: ``job pack``, ``verify``, ``fetch`` and ``unpack``
- ``result_output``: shows and saves a job's result
- ``usage``: shows GPU hours
- ``worker``: shows the cluster's workers
"""
