"""Makes a new machine known to the cluster, before it runs its first job.

- ``joining``: asks the operators for admission, and writes the worker's folder
- ``tpm``: enrols the TPM's attestation key
"""
