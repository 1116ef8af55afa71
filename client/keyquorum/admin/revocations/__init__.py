"""Revokes and reinstates jobs, owners, workers and other subjects.

- ``lists``: revokes, and lifts revocations
- ``subjects``: finds out which subject an operator means
"""
