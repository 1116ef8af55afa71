"""Gets a workload's tokens from the one source that its profile names. Nothing is guessed, and no address is probed.

The functions block. Their errors contain no token, and no address that came with one.
"""

from __future__ import annotations

import json
import os
import re
import ssl
from collections.abc import Mapping
from contextlib import suppress
from typing import Final
from urllib.parse import quote, urlsplit

import grpc

from keyquorum.cluster.workloads.settings import WorkloadSettings
from keyquorum_core.crypto.delegate import MAX_TOKEN
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_core.workloads import read_token
from keyquorum_protos.v1 import workloads_pb2 as pb
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.web.authorities import trusting
from keyquorum_runtime.web.blocking import request

_SECONDS: Final = 10.0
_MAX_ANSWER: Final = 64 << 10
_ACCOUNT: Final = re.compile(r"system:serviceaccount:([a-z0-9-]{1,63}):([a-z0-9][a-z0-9.-]{0,252})", re.ASCII)
_KUBERNETES_SECONDS: Final = 600  # the shortest lifetime that the API server gives
_LOOPBACK: Final = ("127.0.0.1", "::1", "localhost")


def fetch_token(settings: WorkloadSettings, audience: str) -> str:
    """A new token for this audience. Raises ``TOKEN``, ``NOT_FOUND`` and :class:`UnavailableError`."""
    return {"github": _github, "kubernetes": _kubernetes, "spiffe": _spiffe}[settings.source](settings, audience)


def token_in_file(settings: WorkloadSettings, name: str) -> str:
    data = read_bytes(settings.folder / name, "the workload's token", MAX_TOKEN + 2)
    return data.decode("ascii", "replace").strip()


def _github(settings: WorkloadSettings, audience: str) -> str:
    step = "Give the workflow's job `permissions: {id-token: write}`."
    url, secret = (_variable(f"ACTIONS_ID_TOKEN_REQUEST_{each}", step) for each in ("URL", "TOKEN"))
    url += f"{'&' if '?' in url else '?'}audience={quote(audience, safe='')}"
    return _text_in(_ask("GitHub Actions", url, secret, step), "GitHub Actions", "value")


def _kubernetes(settings: WorkloadSettings, audience: str) -> str:
    """The pod's own service account asks for a token of itself."""
    own = token_in_file(settings, "token")
    claims = read_token(own)
    account = _ACCOUNT.fullmatch(str(claims.claim("sub")))
    if account is None:
        raise RefusedError(Reason.TOKEN, f"{settings.folder / 'token'} is not the token of a service account")
    server = settings.server.rstrip("/")
    if not server:
        step = "Run this in a pod, or set `server` in the profile's section [workload]."
        host, port = (_variable(f"KUBERNETES_SERVICE_{each}", step) for each in ("HOST", "PORT"))
        server = f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"
    pem = read_bytes(settings.folder / "ca.crt", "the API server's authority")
    try:
        authorities = trusting(pem)
    except ssl.SSLError:
        raise RefusedError(Reason.CHAIN, f"{settings.folder / 'ca.crt'} has no certificate") from None
    spec = {"audiences": [audience], "expirationSeconds": _KUBERNETES_SECONDS}
    answer = _ask(
        "Kubernetes",
        f"{server}/api/v1/namespaces/{account[1]}/serviceaccounts/{account[2]}/token",
        own,
        f"The service account {account[2]} needs `create` on its own serviceaccounts/token; see"
        " docs/guides/owner/workloads.md.",
        {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": spec},
        authorities,
    )
    return _text_in(answer, "Kubernetes", "status", "token")


def _spiffe(settings: WorkloadSettings, audience: str) -> str:
    step = "Set it, or `socket` in the profile's section [workload], to the agent's socket."
    socket = settings.socket or _variable("SPIFFE_ENDPOINT_SOCKET", step)
    if not socket.startswith("unix:"):
        raise RefusedError(Reason.TOKEN, "the SPIFFE agent must have a UNIX socket", expected="unix:///PATH")
    with grpc.insecure_channel(socket, options=[("grpc.max_receive_message_length", 1 << 20)]) as channel:
        fetch = channel.unary_unary(
            "/SpiffeWorkloadAPI/FetchJWTSVID", pb.SvidRequest.SerializeToString, pb.SvidResponse.FromString
        )
        asked = pb.SvidRequest(audience=[audience], spiffe_id=settings.spiffe_id)
        try:
            answer: pb.SvidResponse = fetch(asked, timeout=_SECONDS, metadata=(("workload.spiffe.io", "true"),))
        except grpc.RpcError as error:
            if error.code() is not grpc.StatusCode.PERMISSION_DENIED:
                message = f"the SPIFFE agent at {socket} does not answer"
                raise UnavailableError(Reason.UNAVAILABLE, message, actual=error.code().name) from None
            answer = pb.SvidResponse()
    if not answer.svids:
        raise RefusedError(Reason.TOKEN, "the SPIFFE agent has no identity for this process", next_step="Register it.")
    return answer.svids[0].svid


def _variable(name: str, next_step: str) -> str:
    if not os.environ.get(name):
        raise RefusedError(Reason.TOKEN, f"the workload can get no token: {name} is not set", next_step=next_step)
    return os.environ[name]


def _ask(
    who: str,
    url: str,
    secret: str,
    next_step: str,
    body: Mapping[str, object] | None = None,
    authorities: ssl.SSLContext | None = None,
) -> bytes:
    """An API server with its own ``authorities`` is inside the cluster, and is reached without a proxy."""
    is_local = False
    with suppress(ValueError):
        is_local = urlsplit(url).hostname in _LOOPBACK
    # With this secret, anyone could get a token for an identity of its own.
    if not (url.startswith("https://") or is_local):
        raise RefusedError(Reason.TOKEN, f"the address of {who} must begin with https://")
    headers = {"Authorization": f"Bearer {secret}", "Content-Type": "application/json"}
    method, data = ("GET", None) if body is None else ("POST", json.dumps(body).encode())
    direct = is_local or authorities is not None
    try:
        answer = request(
            method, url, data, headers, seconds=_SECONDS, max_bytes=_MAX_ANSWER, authorities=authorities, direct=direct
        )
    except UnavailableError as error:
        raise UnavailableError(error.reason, f"{who} gives no token now", actual=error.actual) from None
    if answer.status == 429 or answer.status >= 500:
        raise UnavailableError(Reason.UNAVAILABLE, f"{who} gives no token now", actual=f"HTTP {answer.status}")
    if answer.status not in (200, 201):
        raise RefusedError(Reason.TOKEN, f"{who} refuses a token", actual=f"HTTP {answer.status}", next_step=next_step)
    return answer.body


def _text_in(answer: bytes, who: str, *path: str) -> str:
    with suppress(ValueError, RecursionError, LookupError, TypeError):
        value = json.loads(answer)
        for name in path:
            value = value[name]
        if isinstance(value, str):
            return value
    raise RefusedError(Reason.TOKEN, f"the answer of {who} has no token")
