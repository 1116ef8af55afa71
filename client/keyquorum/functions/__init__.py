"""``@keyquorum.job``: a Python function as a job.

- ``decorator``: submits a call, and waits for its value
- ``program``: the job's program, which calls the function on the worker
- ``values``: reads the return value without running code from the worker
"""
