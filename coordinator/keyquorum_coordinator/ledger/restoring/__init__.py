"""Finds out that the log has lost leaves, and fetches them or continues it in a new log.

- ``confirmation``: makes sure that the log is the newest before anything is written
- ``rejoin``: carries testimonies for a restored custodian
- ``newest_file``: the newest checkpoint that custodians showed, on disk
- ``recovery``: fetches lost leaves
- ``auditors_copy``: an auditor's copy of the log
- ``successor_ledger``: a new log that continues one which lost leaves
- ``replacement_coordinator``: begins the log of a coordinator that replaces a lost one
- ``lost_log``: fetches the old log's changes from custodians, for a continuation
- ``rejected_rosters``: enters a roster again that the log has only as a void change
- ``own_term``: this coordinator's fencing term, and the takeover that raises it
- ``takeover_request``: the file with which a command asks for a takeover
"""
