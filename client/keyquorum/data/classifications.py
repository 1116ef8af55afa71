"""Asks whether the cluster could ever open some data, by its classification and its header."""

from __future__ import annotations

import logging

from keyquorum.cluster.connection import ClientConnection
from keyquorum.cluster.profile import Profile
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_protos.v1.coordinator_pb2 import CheckClassificationRequest, CheckClassificationResponse
from keyquorum_runtime.rpc.unverified import hint

_LOG = logging.getLogger("keyquorum")


async def check_classification(connection: ClientConnection, classification: str) -> bool:
    """Whether a quorum confirmed it. Raises ``POLICY``, with the valid choices, if no quorum knows it."""
    return (await _ask(connection, CheckClassificationRequest(classification=classification))).known


async def check_header(connection: ClientConnection, header: DataSetHeader) -> None:
    """Raises as :func:`check_classification`, and ``UNSEAL`` if no quorum can open the header. No key is released."""
    about = header.description
    request = CheckClassificationRequest(classification=about.classification, header=header.encoded)
    if (await _ask(connection, request)).header_untried:
        _LOG.warning(
            "warning: too few custodians have tried whether %s can be decrypted here. Keep its original until"
            " you have decrypted it.",
            about.name,
        )


async def _ask(connection: ClientConnection, request: CheckClassificationRequest) -> CheckClassificationResponse:
    """This only finds mistakes and protects no key. So the cluster may be unreachable."""
    try:
        return hint(await connection.unary(connection.cluster.CheckClassification, request, patient=False))
    except KeyquorumError as error:
        if error.reason in (Reason.POLICY, Reason.UNSEAL):
            raise
        return CheckClassificationResponse()


async def check_with_profile(profile: Profile, classification: str) -> bool:
    """As :func:`check_classification`, over a connection of its own."""
    try:
        connection = ClientConnection(profile, profile.principal("owner").tls)
    except KeyquorumError:  # the profile has no owner, or no usable certificate; sealing needs neither
        return False
    try:
        return await check_classification(connection, classification)
    finally:
        await connection.close()
