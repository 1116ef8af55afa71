"""Brings a database that is old or empty up to date with the object store (docs/spec/records.md).

- ``catching_up``: the loop, and the calls that wait for it
- ``checks``: verifies the signed documents in a record
- ``merging``: enters a verified record into the database
- ``unrecorded``: finds the things that the store has no record of
- ``losses``: names what could not be rebuilt
"""
