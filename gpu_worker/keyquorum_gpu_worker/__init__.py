"""The keyquorum GPU worker, which runs jobs inside an attested enclave.

For each job, it makes new keys in memory and proves with evidence what machine it runs on. It combines the custodians'
shares into the job's key, decrypts the bundle into a private folder and runs the job in a jail. It returns encrypted
results with a signed statement.
"""

__all__ = ["secret"]


def secret(name: str) -> bytes:
    """Return a secret of the service that this program belongs to, under ``agent exec`` or next to ``agent run``.

    Raises :class:`keyquorum_core.errors.KeyquorumError`: ``NOT_FOUND``, or ``UNAVAILABLE`` without an agent or a lease.
    """
    from keyquorum_gpu_worker.agent.lookup import read_secret

    return read_secret(name)
