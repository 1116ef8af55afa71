"""What makes the database an index of the ledger and the object store (docs/spec/records.md).

- ``tables``: how far the database has followed both
- ``durable_objects``: what outlasts the database, and the rows of each such thing
- ``generations``: orders the records of a restored database after those of the one that it replaces
- ``records``: writes these rows to the object store
"""
