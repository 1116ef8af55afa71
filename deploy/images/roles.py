"""Defines the contents, the command and the health check of each role's image."""

from __future__ import annotations

from dataclasses import dataclass

PREFIX = "/opt/keyquorum"
STATE = "/var/lib/keyquorum"
DATA = f"{STATE}/data"  # a role creates its own folder, so that cannot be the mount point
USER = 65532


@dataclass(frozen=True, slots=True)
class Role:
    """``folder`` has the role's sources. ``extras`` are lock files. ``health`` is empty if the role is not a
    service."""

    folder: str
    program: str
    arguments: tuple[str, ...]
    health: tuple[str, ...] = ()
    ports: tuple[int, ...] = ()
    extras: tuple[str, ...] = ()


_ANY_CERTIFICATE = (
    "tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT); tls.check_hostname = False; tls.verify_mode = ssl.CERT_NONE; "
)


def _healthz(connection: str, preparation: str = "") -> tuple[str, ...]:
    ask = f"c = http.client.{connection}; c.request('GET', '/healthz'); exit(c.getresponse().status != 200)"
    return "python", "-c", f"import http.client, ssl; {preparation}{ask}"


ROLES = {
    "custodian": Role(
        "custodian",
        "keyquorum-custodian",
        ("serve", "--dir", DATA),
        ("keyquorum-custodian", "status", "--dir", DATA),
        (7443, 9464),
        ("custodian/pkcs11", "runtime/tracing"),
    ),
    "coordinator": Role(
        "coordinator",
        "keyquorum-coordinator",
        ("serve", "--dir", DATA),
        ("keyquorum-coordinator", "status", "--dir", DATA),
        (7410, 7443, 7444, 7480, 9464),
        ("coordinator/postgresql", "runtime/tracing"),
    ),
    "worker": Role(
        "gpu_worker",
        "keyquorum-worker",
        ("run", "--dir", DATA, "--health-listen", "127.0.0.1:8080"),
        _healthz("HTTPConnection('127.0.0.1', 8080)"),
        extras=("gpu_worker/nvidia", "runtime/tracing"),
    ),
    "admission": Role(
        "deploy/kubernetes",
        "keyquorum-admission",
        ("serve", "--config", "/etc/keyquorum-admission/admission.toml"),
        # As the kubelet's probe: the certificate is for the service's name, and nothing secret is sent.
        _healthz("HTTPSConnection('127.0.0.1', 8443, context=tls)", _ANY_CERTIFICATE),
        (8443,),
    ),
    "gateway": Role(
        "client",
        "keyquorum",
        (
            "gateway",
            "serve",
            f"--config={DATA}/gateway.toml",
            f"--profile={DATA}/profile.toml",
            "--metrics-listen=0.0.0.0:9464",
        ),
        _healthz("HTTPConnection('127.0.0.1', 9464)"),
        (8200, 9464),
        ("client/gateway",),
    ),
    "client": Role("client", "keyquorum", ("--help",), extras=("runtime/tracing",)),
}
