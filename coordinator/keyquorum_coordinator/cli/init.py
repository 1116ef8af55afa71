"""``init``, ``issue-cert`` and ``renew-authority``: a coordinator's folder, and certificates for its callers.

Existing files are never overwritten. ``init`` fills a temporary folder and renames it at the end, so an interrupted
``init`` leaves no incomplete coordinator.
"""

from __future__ import annotations

import dataclasses
from pathlib import Path

from keyquorum_coordinator.admin.drills.identity import (
    DRILL_KEY,
    DRILL_PUBLIC,
    encode_drill_key,
    encode_drill_public,
    generate_drill_key,
)
from keyquorum_coordinator.api.certificates import load_authority, refuse_earlier
from keyquorum_coordinator.board.store import withdraw_ticket
from keyquorum_coordinator.config import (
    CONFIG_NAME,
    CoordinatorConfig,
    check_names,
    load_config,
    render_config,
)
from keyquorum_coordinator.ledger.setup import create_ledger
from keyquorum_coordinator.ledger.signing_key import LOG_VKEY, encode_log_key, log_origin
from keyquorum_core.encoding import names
from keyquorum_core.errors import MalformedError, Reason, StateError, UnavailableError
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_runtime.disk.atomic import replace_file, write_staged
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.disk.new_folders import new_folder
from keyquorum_runtime.listeners.ports import choose_port, parse_address
from keyquorum_runtime.tls.certificates import CertificateAuthority, self_signed
from keyquorum_runtime.tls.pairs import dates_of, spiffe_id

CALLER_ROLES = ("owner", "worker", "operator")


def initialise(config: CoordinatorConfig, *, now: int, signer: LogSigner | None = None) -> CoordinatorConfig:
    """Create the folder: TLS identity, callers' certificate authority, empty ledger with its keys, drill identity and
    configuration.

    Returns the configuration as written. A port 0 is replaced by a free port, so that the address stays the same after
    restarts. ``signer`` has the ledger's keys; by default, new keys are made. Raises ``EXISTS``, ``STORAGE``."""
    check_names(config.name, config.cluster)
    config = dataclasses.replace(
        config,
        listen=with_free_port(config.listen, "--listen"),
        metrics_listen=with_free_port(config.metrics_listen, "--metrics-listen") if config.metrics_listen else "",
        ledger_listen=with_free_port(config.ledger_listen, "--ledger-listen") if config.ledger_listen else "",
        workloads_listen=config.workloads_listen and with_free_port(config.workloads_listen, "--workloads-listen"),
        channels_listen=config.channels_listen and with_free_port(config.channels_listen, "--channels-listen"),
    )
    target = config.directory
    identity = self_signed(config.cluster, "coordinator", config.name, now=now)
    authority = CertificateAuthority.create(config.cluster, now=now).identity
    signer = signer or LogSigner.generate(log_origin(config.cluster))
    drill = generate_drill_key()
    try:
        with new_folder(target, CONFIG_NAME) as stage:
            write_staged(stage / config.tls_certificate, identity.certificate, mode=0o644)
            write_staged(stage / config.tls_key, identity.key, mode=0o600)
            write_staged(stage / config.clients_ca, authority.certificate, mode=0o644)
            write_staged(stage / config.clients_ca_key, authority.key, mode=0o600)
            write_staged(stage / config.log_key, encode_log_key(signer), mode=0o600)
            write_staged(stage / LOG_VKEY, signer.keys.encode().encode() + b"\n", mode=0o644)
            write_staged(stage / DRILL_KEY, encode_drill_key(drill), mode=0o600)
            write_staged(stage / DRILL_PUBLIC, encode_drill_public(drill), mode=0o644)
            write_staged(stage / CONFIG_NAME, render_config(config).encode(), mode=0o644)
            for folder in ("artifacts", config.bulletins):
                (stage / folder).mkdir(mode=0o700)
            create_ledger(dataclasses.replace(config, directory=stage), signer, now=now)
    except OSError as error:
        raise UnavailableError(
            Reason.STORAGE, f"could not create the coordinator's folder {target}", actual=error.strerror
        ) from None
    return config


def issue_certificate(
    directory: Path,
    role: str,
    name: str,
    out: Path,
    *,
    now: int,
    days: float = 365,
    request: Path | None = None,
    replace: bool = False,
) -> str:
    """Issue a caller's certificate: ``out``/NAME-cert.pem and NAME-key.pem. Returns its SPIFFE id.

    With a signing ``request``, the caller has the key, and only the certificate is written. With ``replace``, the
    caller's earlier certificates are refused from now on. Raises ``EXISTS``, ``STORAGE``, or :class:`MalformedError`
    for an unknown role, an invalid name or an invalid request.
    """
    if role not in CALLER_ROLES:
        raise MalformedError(Reason.ROLE, "unknown caller role", expected=" or ".join(CALLER_ROLES), actual=role[:32])
    names.check(names.PRINCIPAL, name, f"{role} name")
    config = load_config(directory)
    authority = load_authority(config)
    if request is None:
        issued = authority.issue(config.cluster, role, name, now=now, days=days)
        files = {f"{name}-key.pem": (issued.key, 0o600), f"{name}-cert.pem": (issued.certificate, 0o644)}
    else:
        asked = read_bytes(request, "the signing request", 64 << 10)
        issued_for = authority.certify(config.cluster, role, name, asked, now=now, days=days)
        files = {f"{name}-cert.pem": (issued_for, 0o644)}
    try:
        out.mkdir(parents=True, exist_ok=True, mode=0o700)
        for file, (data, mode) in files.items():
            write_staged(out / file, data, mode=mode)
    except FileExistsError as error:
        raise StateError(Reason.EXISTS, f"{error.filename} already exists. It was not changed") from None
    except OSError as error:
        raise UnavailableError(
            Reason.STORAGE, f"could not write the certificate to {out}", actual=error.strerror
        ) from None
    if replace:
        # A thief of the folder could ask the board for a certificate that its member has never fetched.
        withdraw_ticket(config, f"{role} {name}")
        # This comes last, because the board dates the certificate of a valid ticket after it.
        refuse_earlier(config, role, name, dates_of(files[f"{name}-cert.pem"][0])[0])
    return spiffe_id(config.cluster, role, name)


def renew_authority(directory: Path, *, now: int) -> int:
    """Make a new authority for callers' certificates. The earlier ones stay trusted until they end.

    Returns the end of the new one, in Unix seconds. Raises ``STORAGE`` or :class:`MalformedError`.
    """
    config = load_config(directory)
    made = load_authority(config).successor(config.cluster, now=now)
    # After a crash between the two writes, the earlier key still finds its certificate in the new file.
    replace_file(config.path(config.clients_ca), made.identity.certificate)
    replace_file(config.path(config.clients_ca_key), made.identity.key, mode=0o600)
    return made.expires_at


def blocks_address(given: str, listen: str) -> str:
    """``blocks_listen`` for the option ``--blocks-listen``. On loopback no one must open a port, so any will do."""
    if given == "none":
        return ""
    if given:
        parse_address(given, "--blocks-listen")
        return given
    host, _ = parse_address(listen, "--listen")
    return f"{host}:0" if host.startswith("127.") or host in ("localhost", "[::1]") else f"{host}:7410"


def with_free_port(address: str, what: str) -> str:
    host, port = parse_address(address, what)
    return address if port else f"{host}:{choose_port(host.strip('[]'))}"
