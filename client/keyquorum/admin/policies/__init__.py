"""Reads, tests and signs policies.

- ``sets``: the sets of controls that come with keyquorum
- ``sources``: reads policies, and signs them
"""
