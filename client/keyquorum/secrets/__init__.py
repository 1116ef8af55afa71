"""Encrypts small secrets: bytes in, bytes out (docs/guides/owner/secrets.md).

- ``cipher``: encrypts and decrypts, and keeps keys as long as ``reuse`` allows
- ``blocking``: the same for code without an event loop
- ``batching``: lets simultaneous calls share one request
- ``source``: gets the keys of slots from the custodians
- ``stock``: the reserve of confirmed slots, each of which encrypts once while a custodian is offline
- ``stock_copies``: keeps spare slots at the coordinator, for a process that has lost its state
- ``stock_size``: chooses the size of both
- ``epochs``: keeps and releases epochs, and sets the oldest one that may decrypt
- ``vault_form``: ciphertexts in the form of Vault's transit engine
- ``defaults``: the defaults of a cipher
"""
