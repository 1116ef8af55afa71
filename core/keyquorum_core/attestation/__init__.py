"""Verifies and appraises the evidence that a worker's hardware gives about itself (docs/spec/evidence.md).

- ``evidence``: the evidence document that a worker sends to every custodian
- ``binding``: the digests that bind evidence to the worker's keys and to a challenge
- ``appraisal``: appraises a whole document
- ``evidence_type``: what every type of evidence must provide, and how it is loaded
- ``registers``: the measurements in accepted evidence, by name
- ``reference``: the reference values, which say what a cluster accepts
- ``roles``: whether an image may run jobs, services, or both
- ``tpm_counters``: checks that a TPM's counters and clock only go forward
- ``inventory``: which hardware belongs to which machine, and where that machine is
- ``services``: the tokens of attestation services, which a custodian can require in addition
- ``roots``: the vendors' root keys
- ``findings``: the result of each check
- ``identities``: the hardware in a document, without verification
- ``unverified_hardware``: what a document claims, without verification
- ``development``: makes SEV-SNP evidence for machines without a TEE
- ``formats``: file formats that several vendors use
- ``sev_snp``: AMD SEV-SNP
- ``tdx``: Intel TDX
- ``tpm2``: TPM 2.0
- ``boot_pcrs``: the PCRs that reference values for a cloud's VMs must have
- ``nvidia``: NVIDIA GPUs and switches
- ``nitro``: AWS Nitro Enclaves and NitroTPM
- ``azure``: Azure's confidential VMs

Each vendor's package answers two separate questions. *Verification*: is the evidence genuine, which means signed by
hardware whose vendor's root is pinned? *Appraisal*: do the reference values accept it? Both fail closed, and an empty
expected value never turns a check off. Everything works offline: endorsements come with the evidence, and the caller
passes the time as ``now``.
"""
