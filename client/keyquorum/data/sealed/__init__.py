"""Data sets: data that is sealed to a quorum (docs/guides/owner/data.md).

- ``statements``: the signed statement of a prepared table
- ``sources``: reads a file or folder as one stream, from any position
- ``sealing``: seals data without a network, and resumes
- ``file``: reads a ``.kqs`` file, and replaces its header
- ``blocking``: lets a data key's blocking methods ask the custodians
- ``decrypting``: decrypts a body on all cores
- ``key_release``: gets sealing keys, and the key of the owner's data set from the custodians
- ``granted``: finds a grant to decrypt
"""
