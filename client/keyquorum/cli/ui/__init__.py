"""Helpers that several commands share.

- ``output``: common options, passphrases, tables, JSON and errors
- ``pipes``: ``-`` in place of a file
- ``bars``: progress bars
- ``signals``: stops a long-running command
- ``shorthand``: the default key, and prefixes of ids
- ``lists``: options that take several values
- ``tables``: tables on standard output
"""
