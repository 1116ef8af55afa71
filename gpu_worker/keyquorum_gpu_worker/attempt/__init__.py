"""One attempt to run a job, after the worker has got its key.

- ``surroundings``: what a worker uses for all of its jobs
- ``execution``: unpacks the job, runs it, and encrypts its output
"""
