"""Generates the reference in docs/reference: ``python -m scripts.reference``. ``--check`` only compares.

- ``commands``: a page for each program or group of commands, from the parsers
- ``api``: the Python API, from signatures and docstrings
- ``metrics``: all metrics, from the source that makes them
- ``files``: a declaration of each configuration file's members
- ``declaration``: the types of these declarations
- ``schemas``: a JSON Schema for each declaration
- ``member_tables``: its tables, inside pages that people write
- ``markdown``: what these share to write a page
"""
