"""The epochs that this custodian can use, and their certificates.

- ``epochs``: opened epochs in memory, from which shares are computed
- ``data_epochs``: the epochs of data sets, also those from before this custodian joined
- ``sealing_keys``: the key pairs that data sets are sealed to
- ``verified``: which epochs were verified before the last start
- ``from_token``: contributions of seeds in a hardware module
- ``certificates``: a cache of verified epoch certificates
"""
