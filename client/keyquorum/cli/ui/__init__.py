"""Helpers that several commands share.

- ``output``: common options, passphrases, tables, JSON and errors
- ``pipes``: ``-`` in place of a file
- ``bars``: progress bars
- ``signals``: stops a long-running command
- ``durations``: durations on the command line
- ``lists``: options that take several values
- ``cluster``: the view of `keyquorum cluster status`
- ``auditor``: options of the commands that read the ledger
- ``tables``: tables on standard output
"""
