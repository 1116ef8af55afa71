"""``@keyquorum.job``: a Python function as a job. It shares :mod:`keyquorum.calls` with the executor.

- ``decorator``: submits a call, and waits for its value
- ``call_digest``: tells whether a repeated call is the same one
"""
