"""Commands for those who decide which hardware and images a cluster accepts.

- ``attest``: verifies hardware evidence
- ``enrol``: ``attest enrol``, which enrols a TPM
- ``measure``: ``attest measure``, which computes an image's measurements
- ``measure_disk``: ``attest measure disk``, the same for a UEFI disk
"""
