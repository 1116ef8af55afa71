"""Reads and writes files on the user's machine.

- ``locking``: reserves a file for one process
- ``outputs``: writes new files completely or not at all
- ``placing``: writes files whose names a job chose
- ``profiles``: finds the default profile and named ones
- ``profile_settings``: declares the settings in a profile
- ``documents``: reads documents that people write, in YAML or JSON
- ``authorities``: reads a file of trusted certificate authorities
- ``streams``: reads and writes a path or an open file
- ``keyfiles``: key files of owners and operators
- ``own_keys``: recognises the caller's keys among other files
- ``key_agent``: holds an unlocked key file for a limited time
- ``verified_facts``: remembers what was verified before
- ``closed_epochs``: remembers which epochs take no new data
- ``known_keys``: remembers the owner's confirmed keys, and where its files are
"""
