"""The coordinator's records of key epochs.

- ``epochs``: the epochs that exist
- ``certificates``: their certificates
- ``sealing_keys``: the custodians' signatures on each epoch's sealing key
- ``quorums``: the committee and quorum rule of each epoch
"""
