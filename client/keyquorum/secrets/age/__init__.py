"""The file keys of age, sealed to a quorum (docs/guides/owner/age.md, docs/spec/age.md).

- ``recipient``: what encrypts without a network
- ``stanza``: one sealed file key
- ``key_requests``: makes a recipient, and opens a stanza, with the custodians
- ``plugin``: age's protocol for plugins
- ``bech32``: the text form of recipients and identities
"""
