"""The epochs that this custodian can use, and their certificates.

- ``epochs``: opened epochs in memory, from which shares are computed
- ``data_epochs``: the epochs of data sets, also those from before this custodian joined
- ``seeds``: uses seeds, for a permit
- ``verified_epochs``: which epochs were verified before the last start
- ``certificates``: a cache of verified epoch certificates
"""
