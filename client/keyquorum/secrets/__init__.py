"""Encrypts small secrets: bytes in, bytes out (docs/guides/owner/secrets.md).

- ``cipher``: encrypts and decrypts, and keeps keys as long as ``reuse`` allows
- ``blocking``: the same for code without an event loop
- ``batching``: lets simultaneous calls share one request
- ``slot_keys``: gets the keys of slots from the custodians
- ``reserve``: the reserve of confirmed slots, each of which encrypts once while a custodian is offline
- ``reserve_copies``: keeps spare slots at the coordinator, for a process that has lost its state
- ``reserve_marks``: records the reserve's use at the coordinator, for copies of a state folder
- ``reserve_size``: chooses the size of the reserve and of the spare slots
- ``epochs``: keeps and releases epochs, and sets the oldest one that may decrypt
- ``vault_form``: ciphertexts in the form of Vault's transit engine
- ``defaults``: the defaults of a cipher
- ``age``: the file keys of age
"""
