"""A process and its surroundings.

- ``logs``: structured logs of the services
- ``lifetime``: makes a service start quickly and end quietly
- ``loops``: keeps background loops running, and counts their crashes
- ``supervisor``: readiness for systemd, and reloads
- ``process``: protects the memory of a process with secrets
- ``children``: the environment of child processes
"""
