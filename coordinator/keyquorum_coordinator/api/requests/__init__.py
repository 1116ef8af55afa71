"""Carries out a call, after ``access`` has checked its caller.

- ``jobs``: what owners ask about jobs and keys
- ``workers``: what workers ask
"""
