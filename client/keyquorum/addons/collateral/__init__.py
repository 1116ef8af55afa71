"""Fetches the vendors' collateral where a network exists, and signs bundles of it (docs/guides/operator/collateral.md).

- ``delivery``: gets the workers' needs from the coordinator, and gives it the bundles
- ``refresh``: one round: fetches what is due, and signs bundles
- ``issuer_keys``: signs and delivers the keys of one issuer of workloads' tokens
- ``key_sets``: downloads and reads an issuer's keys
- ``vendors``: asks AMD, Intel and NVIDIA for one file, and verifies it
- ``web``: HTTP within the vendors' rate limits
- ``folder``: the settings and files on disk
"""
