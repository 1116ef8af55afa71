"""Cryptographic primitives with fixed parameters.

- ``hpke``: hybrid public-key encryption, post-quantum and classical
- ``outer_kem``: an optional second layer of that encryption
- ``outer_algorithms``: the algorithms that the second layer can use, and their names in liboqs
- ``suite_choice``: which suites new keys may have, and which suite is as strong as another
- ``signing``: hybrid signatures, and signed envelopes
- ``signed_record``: the base class of records that one identity signs
- ``delegate``: who signs a document in its owner's place
- ``keywrap``: encrypts key files with a passphrase
- ``recovery_copy``: encrypts a profile together with its key file
"""
