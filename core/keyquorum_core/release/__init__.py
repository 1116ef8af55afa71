"""The release of a key share (docs/spec/release.md).

- ``protocol``: the exact bytes of requests and answers
- ``job_binding``: the job that a release is about
- ``answers``: combines the custodians' answers, and finds wrong ones
- ``clocks``: says whose clock is wrong
- ``key_request``: asks for a key for the owner's own data
- ``slots``: keys for small ciphertexts, many in one request
- ``ciphertext``: bytes under the key of one slot
- ``slot_answers``: combines the answers for slots
- ``reserve_copy``: the signed copy of a client's confirmed slots
- ``allowance``: an owner's releases in an hour, and each caller's share
- ``presentation``: the worker's signature on its evidence
"""
