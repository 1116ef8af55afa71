"""Brings a database that is old or empty up to date with the object store (docs/spec/records.md).

- ``catching_up``: the loop, and the calls that wait for it
- ``differences``: compares the names in the store with those in the database
- ``checks``: verifies the signed documents in a record
- ``merging``: enters a verified record into the database
- ``data_sets``: lets the ledger decide between two states of a data set
- ``unrecorded``: finds the things that lack a record or their ciphertext
- ``backfill``: gradually writes the records of jobs that finished under an earlier release
- ``omitted_tables``: repairs a database that was restored from a backup of release 0.5
- ``losses``: names what could not be rebuilt
"""
