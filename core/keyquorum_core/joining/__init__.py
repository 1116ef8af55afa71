"""How members join a cluster, and which documents on the coordinator's board they accept (docs/spec/joining.md).

- ``fingerprint_phrase``: fingerprints that people read to each other
- ``link``: the link to a board
- ``request``: the public keys of someone who wants to join
- ``recertification``: a member's signed request for a new TLS certificate
- ``sponsor``: the operator and the roster at which a new member's trust starts
- ``pools``: workers that are admitted with one request
- ``documents``: the signed documents on a board
- ``register``: decides which documents are in force, and which wait for signatures
"""
