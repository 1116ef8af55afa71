"""Decides which files of a folder leave the machine, for jobs, services, grant requests and ``modules``.

- ``select``: the rule, and its result
- ``patterns``: lists of patterns in the syntax of ``.gitignore``
- ``repository``: what a Git repository ignores and tracks
- ``private_keys``: recognises private keys and files of credentials
"""
