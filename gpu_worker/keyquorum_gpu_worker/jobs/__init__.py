"""Runs jobs, from their claims to their signed results.

- ``attempt``: the part of a job that sees plaintext
- ``environment``: a job's packages, image, secrets and egress
- ``job``: one job from its claim to its result
- ``network``: the private network of a job on several machines
- ``time_spent``: divides an attempt's time among its steps
- ``outcome``: records how a job ended
- ``plaintext``: decrypts a job's bundle, and encrypts its results
- ``pool``: runs several jobs at the same time
"""
