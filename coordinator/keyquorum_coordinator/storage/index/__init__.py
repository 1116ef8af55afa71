"""What makes the database an index of the ledger and the object store (docs/spec/records.md).

- ``tables``: how far the database has followed both
- ``things``: what outlasts the database, and the rows of each such thing
- ``records``: writes these rows to the object store
"""
