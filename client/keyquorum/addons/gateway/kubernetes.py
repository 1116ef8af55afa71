"""The KMS v2 plugin, with which a Kubernetes API server encrypts what it stores in etcd (docs/reference/gateway.md).

The protocol has no authentication. So only the gateway's own user, and root, can open the socket.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

import grpc
import grpc.aio

from keyquorum.addons.gateway.calls import CallLog, GatewayCall, status_of, typed
from keyquorum.addons.gateway.keys import Keyring, ServedKey
from keyquorum.addons.gateway.sockets import clear_socket
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, UnavailableError
from keyquorum_core.release.ciphertext import OVERHEAD, Header
from keyquorum_protos.v1 import kubernetes_kms_pb2 as pb
from keyquorum_protos.v1 import kubernetes_kms_pb2_grpc as rpc

_MAX_CIPHERTEXT: Final = 1024  # the API server refuses a longer one
_CODES: Final = {
    400: grpc.StatusCode.INVALID_ARGUMENT,
    403: grpc.StatusCode.PERMISSION_DENIED,
    429: grpc.StatusCode.RESOURCE_EXHAUSTED,
    500: grpc.StatusCode.INTERNAL,
    503: grpc.StatusCode.UNAVAILABLE,
}

Context = grpc.aio.ServicerContext[Any, Any]


class KmsPlugin(rpc.KeyManagementServiceServicer):
    """Serves the gateway's key ``name``, which the keyring must probe. A new key id makes the API server rotate."""

    def __init__(self, keyring: Keyring, name: str, log: CallLog) -> None:
        self._keyring = keyring
        self._name = name
        self._log = log

    async def Status(self, request: pb.StatusRequest, context: Context) -> pb.StatusResponse:
        async with self._call("status", context) as key:
            # The call itself must fail. After an answer that only says "unhealthy", the API server goes on writing.
            if key.problem is not None:
                raise key.problem.with_traceback(None)
            newest = Header.parse(key.probe)._replace(epoch=key.epoch)
            return pb.StatusResponse(version="v2", healthz="ok", key_id=self._key_id(newest))

    async def Encrypt(self, request: pb.EncryptRequest, context: Context) -> pb.EncryptResponse:
        async with self._call("encrypt", context) as key:
            if len(request.plaintext) + OVERHEAD > _MAX_CIPHERTEXT:
                raise MalformedError(Reason.TOO_LARGE, "the ciphertext would be too long for Kubernetes")
            ciphertext = await key.cipher.encrypt(request.plaintext)
            header = Header.parse(ciphertext)
            key.epoch = max(key.epoch, header.epoch)  # the API server requires that Status agrees
            return pb.EncryptResponse(ciphertext=ciphertext, key_id=self._key_id(header))

    async def Decrypt(self, request: pb.DecryptRequest, context: Context) -> pb.DecryptResponse:
        async with self._call("decrypt", context) as key:
            key_id = self._key_id(Header.parse(request.ciphertext))
            # Whoever can write to etcd must not make an old value look current: it would never be encrypted again.
            if request.key_id != key_id:
                raise MalformedError(
                    Reason.UNKNOWN_KEY,
                    "the key id does not belong to this key and ciphertext",
                    expected=key_id,
                    actual=ascii(request.key_id[:80]),
                )
            return pb.DecryptResponse(plaintext=await key.cipher.decrypt(request.ciphertext))

    def _key_id(self, header: Header) -> str:
        # Without the scope, the API server would miss an edit of the section, and keep a seed that no longer opens.
        return f"{self._name}:v{header.epoch}:{header.scope.hex()}"

    @asynccontextmanager
    async def _call(self, operation: str, context: Context) -> AsyncIterator[ServedKey]:
        """Logs the call, and turns an error into a gRPC status."""
        call = GatewayCall("unix", caller="kubernetes", operation=f"kms-{operation}", key=self._name)
        call.items = int(operation != "status")
        error: KeyquorumError | None = None
        try:
            if self._name not in self._keyring.keys:
                raise UnavailableError(Reason.UNAVAILABLE, f"the configuration no longer has the key {self._name}")
            async with asyncio.timeout(self._keyring.timeout):
                yield self._keyring.keys[self._name]
        except asyncio.CancelledError:  # the API server's deadline has passed
            self._record(call, UnavailableError(Reason.TIMEOUT, "the caller did not wait"))
            raise
        except Exception as raised:
            error = typed(raised, call.id)
        error = self._record(call, error)
        if error is not None:
            await context.abort(_CODES[status_of(error)], str(error)[:2000])

    def _record(self, call: GatewayCall, error: KeyquorumError | None) -> KeyquorumError | None:
        if error is not None:
            call.reason, call.failed = error.reason, call.items
        try:
            self._log.record(call, 200 if error is None else status_of(error))
        except UnavailableError as unlogged:
            return unlogged
        return error


@asynccontextmanager
async def serving_kubernetes(path: Path, plugin: KmsPlugin) -> AsyncIterator[None]:
    """Listens at the UNIX socket with this absolute path. Raises :class:`UnavailableError`."""
    clear_socket(path)
    server = grpc.aio.server(options=[("grpc.max_receive_message_length", 64 << 10)], maximum_concurrent_rpcs=128)
    rpc.add_KeyManagementServiceServicer_to_server(plugin, server)
    before = os.umask(0o077)  # with a later chmod, another user could connect first
    try:
        server.add_insecure_port(f"unix:{path}")
    except RuntimeError:
        raise UnavailableError(
            Reason.UNAVAILABLE, f"cannot listen at {path}", expected="a path of at most 100 bytes, in a writable folder"
        ) from None
    finally:
        os.umask(before)
    await server.start()
    try:
        yield
    finally:
        await server.stop(3)
