"""Reads, tests and signs policies.

- ``commands``: the commands
- ``sets``: the sets of controls that come with keyquorum
- ``sources``: reads policies, and signs them
"""
