"""Collects attestation evidence, with one module for each kind of hardware (docs/spec/evidence.md).

Each source turns a :class:`~keyquorum_gpu_worker.evidence.source.Binding` into one item of the evidence document. It
checks only the size and structure of what the machine returns, so that faults of the kernel or the host are reported
here. Each custodian decides whether it accepts the evidence.

- ``source``: the interface of all sources
- ``collection``: asks all sources, and makes one evidence document
- ``inspection``: makes evidence and describes it, for ``keyquorum-worker attest``
- ``sev_snp``: AMD SEV-SNP
- ``tdx``: Intel TDX
- ``quote_service``: Intel's quoting service, which signs TDX reports
- ``azure``: Azure's confidential machines
- ``nitro``: AWS Nitro Enclaves
- ``nvidia``: NVIDIA GPUs
- ``nvswitch``: the switches between NVIDIA GPUs
- ``tpm2``: a TPM 2.0
- ``service_tokens``: tokens of attestation services
- ``development``: a simulated chip that proves nothing
- ``device``: calls to the kernel's guest devices
- ``tsm``: the kernel's configfs-tsm interface
- ``tss``: sessions with the TPM
- ``external``: asks a program or an HTTP service for a part of the evidence
"""

from keyquorum_gpu_worker.evidence.collection import Collection
from keyquorum_gpu_worker.evidence.source import Binding, EvidenceSource

__all__ = ["Binding", "Collection", "EvidenceSource"]
