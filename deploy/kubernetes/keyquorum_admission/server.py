"""Runs the webhook's server: it reloads changed TLS files, and answers pending requests before it stops."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import signal
import socket
import ssl
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Final

import uvicorn
from cryptography import x509

from keyquorum_admission.config import AdmissionSettings, ListenConfig, read_file
from keyquorum_admission.logs import logger
from keyquorum_admission.metrics import AdmissionMetrics
from keyquorum_admission.service import admission_app
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, UnavailableError

_MAX_CONNECTIONS: Final = 256
_IDLE_SECONDS: Final = 120
"""Go's clients close an idle connection after 90 seconds. If the webhook closed it first, a review could be lost."""
_BACKLOG: Final = 128
_MAX_PEM: Final = 64 << 10
_log = logger()


class ReloadingCertificate:
    """A TLS context that follows its files: after a change, new connections get the new certificate.

    The previous certificate stays in use while the new files are invalid, or while only one of them has changed.
    """

    def __init__(self, certificate: Path, key: Path) -> None:
        """Loads the files. Raises the errors of :meth:`reload`."""
        self._paths = (certificate, key)
        self._seen = b""
        self.context = _context()
        self.expires = 0
        self.reload()

    def reload(self) -> bool:
        """Loads the files if they have changed, and returns whether they have.

        Raises :class:`MalformedError`, and the errors of :func:`read_file`. Then the previous certificate stays in use.
        """
        certificate = read_file(self._paths[0], "the TLS certificate", _MAX_PEM)
        key = read_file(self._paths[1], "the TLS key", _MAX_PEM)
        seen = hashlib.sha256(certificate).digest() + hashlib.sha256(key).digest()
        if seen == self._seen:
            return False
        try:
            expires = int(x509.load_pem_x509_certificate(certificate).not_valid_after_utc.timestamp())
            _load(_context(), certificate, key)  # first a trial: a failure could leave half of the files in a context
            _load(self.context, certificate, key)
        except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
            raise MalformedError(
                Reason.MALFORMED, "the TLS certificate and key cannot be used", actual=str(error)[:200]
            ) from None
        self._seen, self.expires = seen, expires
        return True


def _context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.set_alpn_protocols(["http/1.1"])
    return context


def _load(context: ssl.SSLContext, certificate: bytes, key: bytes) -> None:
    """Loads exactly these bytes, which were checked before.

    ``ssl`` can only read files. So the bytes are written to a temporary one that only this user can read, and that is
    in memory if the machine has a tmpfs.
    """
    with tempfile.NamedTemporaryFile(dir=_memory()) as file:
        file.write(certificate + b"\n" + key)
        file.flush()
        context.load_cert_chain(file.name, password=_no_passphrase)


def _memory() -> str | None:
    return "/dev/shm" if Path("/dev/shm").is_dir() else None  # noqa: S108 - a file only its user can read


def _no_passphrase() -> str:
    raise ValueError("the TLS key is encrypted; use a key without a passphrase")


async def serve(listen: ListenConfig, settings: AdmissionSettings, ready: Callable[[str], None]) -> None:
    """Runs the webhook until SIGTERM or SIGINT. SIGHUP loads new TLS files at once. Calls ``ready`` with its URL.

    Raises :class:`UnavailableError` if the address is not available, and the errors of :class:`ReloadingCertificate`.
    """
    metrics = AdmissionMetrics()
    certificate = ReloadingCertificate(listen.certificate, listen.key)
    metrics.certificate_expires.set(certificate.expires)
    listener = _listen(listen)
    config = uvicorn.Config(
        admission_app(settings, metrics),
        http="h11",
        ws="none",
        lifespan="off",
        log_config=None,
        access_log=False,
        server_header=False,
        limit_concurrency=_MAX_CONNECTIONS,
        timeout_keep_alive=_IDLE_SECONDS,
        timeout_graceful_shutdown=listen.grace_seconds,
        ssl_context_factory=lambda *_: certificate.context,
    )
    server = uvicorn.Server(config)
    loop = asyncio.get_running_loop()
    # Uvicorn handles these only while it serves, and raises them again afterwards.
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, _end, server)
    changed = asyncio.Event()
    loop.add_signal_handler(signal.SIGHUP, changed.set)
    follower = asyncio.create_task(_follow(certificate, metrics, listen.reload_seconds, changed))
    host = f"[{listen.host}]" if ":" in listen.host else listen.host
    try:
        ready(f"https://{host}:{listener.getsockname()[1]}")
        await server.serve(sockets=[listener])
    finally:
        follower.cancel()
        await asyncio.gather(follower, return_exceptions=True)
        listener.close()
    _log.info("admission.ended")


def _end(server: uvicorn.Server) -> None:
    server.should_exit = True


async def _follow(
    certificate: ReloadingCertificate, metrics: AdmissionMetrics, seconds: int, asked: asyncio.Event
) -> None:
    """Look for new files every few seconds, and when ``asked``."""
    while True:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await asked.wait()
        asked.clear()
        try:
            changed = certificate.reload()
        except KeyquorumError as error:
            metrics.certificate_refused.set(1)
            _log.error("certificate.refused", reason=str(error.reason), message=error.message, actual=error.actual)
            continue
        metrics.certificate_refused.set(0)
        if changed:
            metrics.certificate_expires.set(certificate.expires)
            _log.info("certificate.reloaded", expires=certificate.expires)


def _listen(listen: ListenConfig) -> socket.socket:
    family = socket.AF_INET6 if ":" in listen.host else socket.AF_INET
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((listen.host, listen.port))
        listener.listen(_BACKLOG)
    except OSError as error:
        listener.close()
        raise UnavailableError(
            Reason.UNAVAILABLE, f"cannot listen at {listen.host}:{listen.port}", actual=error.strerror
        ) from None
    return listener
