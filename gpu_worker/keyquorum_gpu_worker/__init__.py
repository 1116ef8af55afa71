"""The keyquorum GPU worker, which runs jobs inside an attested enclave.

For each job, it makes new keys in memory and proves with evidence what machine it runs on. It combines the custodians'
shares into the job's key, decrypts the bundle into a private folder and runs the job in a sandbox. It returns
encrypted results with a signed statement.

- ``guest``: the start inside the measured machine
- ``cli``: the ``keyquorum-worker`` command
- ``services``: provides a service's secrets and data
- ``enrolment``: makes a new machine known to the cluster
- ``worker``: the process that claims jobs
- ``cluster``: everything that the worker exchanges with the coordinator
- ``config``: reads worker.toml
- ``evidence``: collects attestation evidence
- ``sandbox``: confines a job, and holds its private folder
- ``keys``: the worker's keys for one job
- ``lease``: limits how long the worker may hold a job's key
- ``leftovers``: cleans the scratch folder of a worker that has ended
- ``machine``: this machine's GPUs, CPUs and memory
- ``stopping``: ends the worker on signals
- ``data``: fetches and decrypts data sets
- ``jobs``: runs jobs
- ``sharing``: holds results for the review of a data set's owner
"""

__all__ = ["secret"]

__version__ = "0.6.0"


def secret(name: str) -> bytes:
    """Return a secret of the service that this program belongs to, under ``agent exec`` or next to ``agent run``.

    Raises :class:`keyquorum_core.errors.KeyquorumError`: ``NOT_FOUND``, or ``UNAVAILABLE`` without an agent or a lease.
    """
    from keyquorum_gpu_worker.services.lookup import read_secret

    return read_secret(name)
