"""The connection to a coordinator's board. Calls block, and raise :class:`KeyquorumError`."""

from __future__ import annotations

import hashlib
import re
import ssl
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Final, cast

import grpc
import grpc.aio

from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, UnavailableError
from keyquorum_core.joining.documents import MAX_DOCUMENT
from keyquorum_core.joining.link import BoardLink, pin_of
from keyquorum_core.operators.roster_entries import RosterCustodian
from keyquorum_protos.v1 import board_pb2 as pb
from keyquorum_protos.v1.board_pb2_grpc import BoardStub
from keyquorum_runtime.rpc.errors import KEEP_TLS, from_rpc_error
from keyquorum_runtime.tls.dialing import channel_target, name_proxy, proxy_for
from keyquorum_runtime.tls.pairs import dns_name
from keyquorum_runtime.web.connection import open_socket
from keyquorum_runtime.web.route import Route

BOARD_NAME: Final = ("any", "coordinator", "board")
"""Cluster, role and name in the certificate of every board. The link's pin tells boards apart."""
MAX_BOARD: Final = 64 << 20
MAX_MESSAGE: Final = MAX_DOCUMENT + (1 << 20)


def by_digest(items: Iterable[bytes]) -> dict[bytes, bytes]:
    return {hashlib.sha256(each).digest(): each for each in items}


class BoardClient:
    """Calls the board of ``link``. No connection stays open between calls."""

    def __init__(self, link: BoardLink, ticket: bytes = b"", seconds: float = 30) -> None:
        self.link = link
        self._caller = pb.BoardPass(cluster=link.cluster, invitation=link.invitation, ticket=ticket)
        self._seconds = seconds
        self._root = b""
        self.moved_to = ""
        """The coordinator's address by the last answer, if it has moved to the host of the link."""

    def read(self, known: Iterable[bytes] = ()) -> frozenset[bytes]:
        """All items on the board, NOT VERIFIED. The ``known`` ones are not transferred again."""
        items = by_digest(known)
        with self._stub() as stub:
            for _ in range(2 * MAX_BOARD // MAX_DOCUMENT):
                answer = stub.Read(pb.ReadBoardRequest(caller=self._caller, known=items), timeout=self._seconds)
                self._require_answer(answer)
                host, _, port = answer.moved_to.rpartition(":")
                # The board could send its members to other machines. So only a link can name a new host.
                same = host == self.link.address.rpartition(":")[0] and re.fullmatch("[0-9]{1,5}", port)
                # With a leading zero, the address in a configuration would differ, and look as if it was set by hand.
                self.moved_to = f"{host}:{int(port)}" if same and 0 < int(port) <= 65535 else ""
                items |= by_digest(answer.items)
                items = {digest: items[digest] for digest in answer.listed if digest in items}
                if sum(map(len, items.values())) > MAX_BOARD:
                    break
                if not answer.items or len(items) == len(answer.listed):
                    return frozenset(items.values())
        raise RefusedError(Reason.TOO_LARGE, "the board is too large", expected=f"at most {MAX_BOARD} bytes")

    def post(self, item: bytes) -> None:
        with self._stub() as stub:
            stub.Post(pb.PostToBoardRequest(caller=self._caller, item=item), timeout=self._seconds)

    def certify(self, replica: str = "", csr: bytes = b"", *, recertification: bytes = b"") -> bytes:
        """The caller's certificate (PEM). A pool names one of its replicas, and sends that one's signing request."""
        request = pb.BoardPass(replica=replica, csr=csr, recertification=recertification)
        request.MergeFrom(self._caller)
        with self._stub() as stub:
            answer = stub.Certify(request, timeout=self._seconds)
        self._require_answer(answer)
        return answer.certificate

    def obstacle_to(self, newcomer: RosterCustodian) -> str:
        """Why the coordinator has not reached this custodian, NOT VERIFIED. Empty if it has. Only for operators."""
        fingerprint = newcomer.identity.fingerprint
        request = pb.ReachNewcomerRequest(caller=self._caller, fingerprint=fingerprint, address=newcomer.address)
        try:
            with self._stub() as stub:
                answer = stub.Reach(request, timeout=self._seconds)
            self._require_answer(answer)
        except KeyquorumError as error:  # a coordinator of release 0.5 cannot try
            return f"the coordinator has not tried: {error.message}"
        return "" if answer.reached else answer.problem[:200] or "it gives no reason"

    def _require_answer(self, answer: object) -> None:
        """gRPC returns None if the board ends a call with OK and no message."""
        if answer is None:
            raise MalformedError(Reason.MALFORMED, f"the board at {self.link.address} ended a call without an answer")

    @contextmanager
    def _stub(self) -> Iterator[BoardStub]:
        self._root = self._root or self._certificate()
        target, options = channel_target(self.link.address)
        options += [
            ("grpc.ssl_target_name_override", dns_name(*BOARD_NAME)),
            ("grpc.max_receive_message_length", MAX_MESSAGE),
        ]
        credentials = grpc.ssl_channel_credentials(self._root)
        try:
            with grpc.secure_channel(f"dns:///{target}", credentials, options) as channel:
                yield BoardStub(channel)
        except grpc.RpcError as error:
            raise from_rpc_error(cast("grpc.aio.AioRpcError", error), f"the board at {self.link.address}") from None

    def _certificate(self) -> bytes:
        """gRPC can pin only a whole certificate. A handshake without data fetches the one that the link names."""
        address = self.link.address
        route = replace(Route.to(f"https://{address}", direct=True), proxy=proxy_for(address))
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.set_alpn_protocols(["h2"])
        try:
            with (
                open_socket(route, self._seconds) as plain,
                # A load balancer can choose the server by this name.
                context.wrap_socket(plain, server_hostname=dns_name(*BOARD_NAME)) as connection,
            ):
                certificate = connection.getpeercert(binary_form=True) or b""
        except (OSError, UnicodeError) as error:
            unreached = UnavailableError(
                Reason.UNAVAILABLE,
                f"the board at {address} cannot be reached",
                actual=str(error)[:200],
                next_step=f"Check that the coordinator runs. {KEEP_TLS}"
                if isinstance(error, ssl.SSLError)
                else "Check that the coordinator runs, that no firewall blocks this port, and the link's age.",
            )
            raise name_proxy(unreached, address) from None
        if pin_of(certificate) != self.link.pin:
            raise RefusedError(
                Reason.ROOT_NOT_PINNED,
                f"the server at {self.link.address} is not the coordinator that made this link",
                next_step="The link may be for another cluster. Ask the coordinator's admin for a new one."
                if dns_name(*BOARD_NAME).encode() in certificate
                else f"Its certificate is not that of a board. {KEEP_TLS}",
            )
        return ssl.DER_cert_to_PEM_cert(certificate).encode()
