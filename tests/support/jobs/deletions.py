"""An owner's signed orders to delete something at a running coordinator."""

import time

from keyquorum_core.datasets.deletion import DATA_SET, JOB, Deletion
from keyquorum_protos.v1.coordinator_pb2 import GetJobRequest
from keyquorum_protos.v1.data_store_pb2 import DataSetName


def _order(running, kind, subject, signer):
    return Deletion(running.committee.roster.cluster_id, kind, subject, signer.public, int(time.time())).sign(signer)


def job_deletion(running, owner, job):
    return GetJobRequest(job_id=job, deletion=_order(running, JOB, job, owner.identity))


def data_set_deletion(running, signer, digest):
    return DataSetName(name=digest, deletion=_order(running, DATA_SET, digest, signer))
