"""Generates the reference in docs/reference: ``python -m scripts.reference``. ``--check`` only compares.

- ``commands``: a page for each program or group of commands, from the parsers
- ``api``: the Python API, from signatures and docstrings
- ``metrics``: all metrics, from the source that makes them
- ``files``: the configuration files, and the classes that declare their settings
- ``declaration``: turns those settings into rows
- ``schemas``: a JSON Schema for each file
- ``member_tables``: its tables, inside pages that people write
- ``markdown``: what these share to write a page
"""
