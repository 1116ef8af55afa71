"""Encrypts small secrets: bytes in, bytes out (docs/guides/owner/secrets.md).

- ``cipher``: encrypts and decrypts, and keeps keys as long as ``reuse`` allows
- ``blocking``: the same for code without an event loop
- ``batching``: lets simultaneous calls share one request
- ``source``: gets the keys of slots from the custodians
- ``stock``: confirmed slots, for times when a custodian is away
- ``stock_copies``: keeps a signed copy of them at the coordinator
- ``epochs``: keeps and releases epochs, and sets the oldest one that may decrypt
- ``defaults``: the defaults of a cipher
"""
