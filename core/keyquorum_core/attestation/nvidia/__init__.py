"""NVIDIA GPUs in confidential-computing mode (docs/spec/evidence-nvidia.md).

- ``evidence_type``: all that other packages need from this one
- ``endorsing``: adds the collateral that evidence needs
- ``verify``: verifies the report of one GPU, and compares it with NVIDIA's reference measurements
- ``switch``: verifies the reports of NVSwitches, and their links to the GPUs
- ``sdk``: reads the files of NVIDIA's SDK
- ``cmw``: reads its newer files, which are CMW collections
- ``evidence``: the evidence of all GPUs of a worker
- ``report``: parses a GPU's signed report
- ``models``: names the model of a GPU from its report
- ``certificates``: verifies NVIDIA's certificate chains
- ``ocsp``: verifies that certificates are not revoked
- ``rim``: verifies NVIDIA's reference integrity manifests
- ``reference``: the reference values for NVIDIA GPUs
- ``appraisal``: compares genuine evidence with the reference values
"""
