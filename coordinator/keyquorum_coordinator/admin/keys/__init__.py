"""The coordinator's records of key epochs.

- ``epochs``: the epochs that exist
- ``certificates``: their certificates
- ``stored_certificates``: reads many certificates from the database
- ``sealing_keys``: the custodians' signatures on each epoch's sealing key
- ``quorums``: the committee and quorum rule of each epoch
"""
