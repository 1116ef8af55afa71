"""A workload acts for an owner without a stored secret (docs/guides/owner/workloads.md).

- ``settings``: the section ``[workload]`` of a profile
- ``sources``: gets tokens from Kubernetes, GitHub Actions, SPIFFE or files
- ``workload``: the identity, token and TLS certificate in memory
"""
