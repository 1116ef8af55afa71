"""Generates the reference in docs/reference: ``python -m scripts.reference``. ``--check`` only compares.

- ``commands``: a page for each program or group of commands, from the parsers
- ``api``: the Python API, from signatures and docstrings
- ``metrics``: all metrics, from the source that makes them
- ``schemas``: a JSON Schema for each configuration file, from the tables that describe its members
- ``markdown``: what these share to write a page
"""
