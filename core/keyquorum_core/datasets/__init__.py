"""Data sets: data that is sealed to a quorum without a network, and that only a quorum opens (docs/spec/data-set.md).

- ``sealing_key``: the key pair of each seed, and the signed public keys of an epoch
- ``header``: describes a data set, and holds its key in one sealed part for each seed
- ``reference``: ``NAME``, ``NAME@N`` or a digest
- ``body``: the encrypted content, its digest, and the file around it
- ``listing``: the names and sizes of the files in a sealed folder
- ``parts``: the opened parts in the custodians' answers, and how they give the key
- ``outputs``: the labels and the unsigned header of a job's output
- ``software``: wheels and image layers as encrypted blocks that an owner's jobs share
- ``code``: the digest of everything that a job's owner chooses
- ``grant``: the owner's permission for another owner's jobs, and its revocation
- ``request``: a request for a grant
- ``review``: results that the data's owners see first, and their decisions
- ``deletion``: an owner's order to delete
"""
