"""The ledger's formats, proofs and signatures, as C2SP and RFC 6962 define them (docs/spec/ledger.md).

- ``merkle``: hashes of the Merkle tree, and the verification of proofs
- ``compact``: the few hashes that are enough to continue a tree
- ``proofs``: creates inclusion and consistency proofs
- ``segments``: consecutive leaves with a proof of their place
- ``entry_index``: the signed list of the entries that a custodian must read
- ``tiles``: names and contents of the files in which a log is served
- ``tile_tree``: a Merkle tree that is read from such files
- ``replay``: verifies a whole log from its leaves
- ``notes``: signed texts
- ``checkpoints``: the signed size and root of a log
- ``verifier_keys``: public keys that verify signed texts
- ``log_keys``: the keys of a log, and its signed checkpoints
- ``witness_keys``: the keys of a witness
- ``cosignatures``: the signatures of witnesses
- ``log_trust``: which checkpoints a reader accepts, according to the roster
- ``witness_policy``: which checkpoints a reader accepts, according to a policy file
- ``tlog_proof``: files that prove offline that a leaf is in the log
- ``add_checkpoint``: requests to witnesses
"""
