"""The coordinator's log: it orders leaves, signs checkpoints, has them cosigned, and serves them to readers.

- ``sequencer``: puts leaves into the log, and returns their places
- ``log``: the log itself: writes, proofs and tiles
- ``setup``: creates, opens, verifies and restores a log
- ``signing_key``: the log's signing keys on disk
- ``outbox``: leaves on their way from the coordinator's database into the log
- ``changes``: enters changes, and collects statements about them
- ``folder``: enters the changes in the folder of bulletins
- ``contents``: the contents of changes
- ``announcements``: records that a custodian announced new operators
- ``http``: serves the log to readers
- ``committed_rosters``: the statements that show readers which roster is in force
- ``stores``: where the log is kept
- ``witnessing``: has checkpoints cosigned
- ``restoring``: finds out that leaves were lost, and fetches them
- ``authority``: what is in force by this log

docs/adr/0012-order-of-writes-in-the-ledger.md explains the order of writes.
"""
