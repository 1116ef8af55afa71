"""The database and the object store.

- ``database``: tables, and transactions for the event loop
- ``engine``: connections to SQLite and PostgreSQL, and single transactions
- ``postgres_driver``: finds PostgreSQL's primary, and limits the time for its answers
- ``group_commit``: many small changes in one transaction
- ``plain_sql``: the most frequent statements, as plain SQL
- ``rows``: reading rows with little work
- ``collateral_table``: the vendors' files for workers and custodians
- ``evidence_tables``: the table of workers' evidence
- ``objects``: files of ciphertext
- ``versions``: the old versions that a bucket keeps
- ``block_listener``: signed URLs for a store on local disk
- ``rosters``: the present roster and the earlier ones
- ``errors``: errors as stored JSON, and the causes of a store's errors
- ``change_table``: the contents of the ledger's changes
- ``index``: how the database follows the ledger and the store
- ``retries``: repeats a bucket's requests, and honours ``Retry-After``
"""
