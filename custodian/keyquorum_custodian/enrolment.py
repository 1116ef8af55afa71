"""Creates a new custodian's folder for `keyquorum-custodian init`, completely or not at all.

A repeated command removes the leftovers of an interrupted one, and starts again; their keys were never shown to anyone.
An existing custodian's folder is never changed.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from pathlib import Path

from keyquorum_core.crypto import keywrap
from keyquorum_core.crypto.hpke import RecipientKey, Suite
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.crypto.suite_choice import require_not_withdrawn
from keyquorum_core.errors import MalformedError, Reason, UnavailableError
from keyquorum_core.ledger.cosignatures import Cosigner
from keyquorum_core.ledger.witness_keys import witness_name
from keyquorum_core.operators.enrolment import EnrolmentCard, make_card
from keyquorum_core.operators.roster_entries import NO_ADDRESS, RosterCustodian, address_for
from keyquorum_custodian.config import CONFIG_NAME, REQUESTS, CustodianConfig, check_names, render_config
from keyquorum_custodian.keystore.sealing.schemes import Wrapping
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.keystore.token_cleanup import abandon
from keyquorum_runtime.disk import atomic
from keyquorum_runtime.disk.new_folders import new_folder
from keyquorum_runtime.listeners.ports import choose_port, parse_address
from keyquorum_runtime.tls.certificates import self_signed
from keyquorum_runtime.tls.pairs import TlsIdentity

TLS_CERTIFICATE = "tls-cert.pem"
TLS_KEY = "tls-key.pem"
ADMIN_CERTIFICATE = "admin-cert.pem"
ADMIN_KEY = "admin-key.pem"
CARD = "card.json"


@dataclasses.dataclass(frozen=True, slots=True)
class OwnKeys:
    """A custodian's own keys and their enrolment card. ``files``: the card and the TLS certificates and keys, by file
    name."""

    identity: Identity
    recipient: RecipientKey
    cosigner: Cosigner
    card: EnrolmentCard
    files: Mapping[str, bytes] = dataclasses.field(repr=False)


def admin_identity(config: CustodianConfig, now: int) -> TlsIdentity:
    """A new certificate and key for the admin of this custodian."""
    return self_signed(config.cluster, "operator", f"{config.id}-admin", now=now)


def make_keys(config: CustodianConfig, address: str, now: int, suite: str) -> OwnKeys:
    """Generate all keys of a custodian that others reach at ``address``. Raises :class:`MalformedError`."""
    if address.rpartition(":")[0] in ("0.0.0.0", "[::]"):  # noqa: S104 - refused
        raise MalformedError(
            Reason.MALFORMED,
            "other machines cannot reach a custodian at this address",
            expected="the host name or IP address of this machine, and a port",
            actual=address,
            next_step="Give it with --address, for example ch-1.example:7443.",
        )
    require_not_withdrawn(suite)
    identity = Identity.generate()
    recipient = RecipientKey.generate(suite)
    cosigner = Cosigner.generate(witness_name(config.cluster, config.id))
    server = self_signed(config.cluster, "custodian", config.id, now=now)
    admin = admin_identity(config, now)
    card = EnrolmentCard(
        config.cluster,
        RosterCustodian(
            id=config.id,
            jurisdiction=config.jurisdiction,
            address=address_for(config.id, address),
            identity=identity.public,
            hpke=recipient.public,
            tls_certificate=server.certificate.decode(),
            witness_key=cosigner.witness_key,
        ),
        now,
    )
    files = {
        TLS_CERTIFICATE: server.certificate,
        TLS_KEY: server.key,
        ADMIN_CERTIFICATE: admin.certificate,
        ADMIN_KEY: admin.key,
        CARD: make_card(card, identity),
    }
    return OwnKeys(identity, recipient, cosigner, card, files)


def initialise(
    config: CustodianConfig,
    sealing: str | Wrapping,
    *,
    now: int,
    address: str = "",
    suite: str = Suite.MLKEM768_X25519,
    opslimit: int = keywrap.DEFAULT_OPSLIMIT,
    memlimit: int = keywrap.DEFAULT_MEMLIMIT,
    keystore: type[Keystore] = Keystore,
    furnish: Callable[[Path, Keystore], None] = lambda folder, store: None,
) -> EnrolmentCard:
    """Create ``config.directory`` with a new identity, keystore, TLS certificates, configuration and enrolment card.

    - ``sealing``: a passphrase, or another scheme that is ready to seal.
    - ``address``: where others reach the custodian. The default is the address it listens on.
    - ``furnish``: a function that adds more to the unfinished folder and its keystore.

    Port 0 in the configuration is replaced by a free port. Raises ``EXISTS``, ``STORAGE``, :class:`MalformedError`, or
    the errors of ``furnish``. After an error, nothing is left on the disk.
    """
    check_names(config.id, config.jurisdiction, config.cluster)
    config = dataclasses.replace(
        config,
        listen=_choose_port(config.listen, "listen") if config.listen else "",
        admin_listen=_choose_port(config.admin_listen, "admin_listen"),
        metrics_listen=_choose_port(config.metrics_listen, "metrics_listen") if config.metrics_listen else "",
        witness_listen=_choose_port(config.witness_listen, "witness_listen") if config.witness_listen else "",
    )
    address = address or config.listen or NO_ADDRESS
    try:
        with new_folder(config.directory, CONFIG_NAME, _own_names(config)) as stage:
            return _fill(stage, config, address, sealing, now, suite, opslimit, memlimit, keystore, furnish)
    except OSError as error:
        raise UnavailableError(
            Reason.STORAGE,
            f"the custodian's folder {config.directory} could not be created",
            actual=error.strerror,
            next_step="Free disk space, or choose a folder on a file system that can rename. Then repeat the command.",
        ) from None


def _fill(
    folder: Path,
    config: CustodianConfig,
    address: str,
    sealing: str | Wrapping,
    now: int,
    suite: str,
    opslimit: int,
    memlimit: int,
    keystore: type[Keystore],
    furnish: Callable[[Path, Keystore], None],
) -> EnrolmentCard:
    made = make_keys(config, address, now, suite)
    store = keystore.create(
        folder / config.keystore.name,
        config.id,
        made.identity,
        made.recipient,
        made.cosigner,
        sealing,
        opslimit=opslimit,
        memlimit=memlimit,
    )
    try:
        for name in (config.owners, config.bulletins):
            (folder / name).mkdir(mode=0o700)
        furnish(folder, store)
        for name, data in {**made.files, CONFIG_NAME: render_config(config).encode()}.items():
            atomic.write_staged(folder / name, data)
    except BaseException:
        abandon(store)
        raise
    finally:
        store.close()
    return made.card


def _own_names(config: CustodianConfig) -> set[str]:
    own = {TLS_CERTIFICATE, TLS_KEY, ADMIN_CERTIFICATE, ADMIN_KEY, CARD, CONFIG_NAME, config.owners, config.bulletins}
    own |= {config.rosters, config.operators, config.policy_signers, REQUESTS}
    return own | {config.keystore.name + suffix for suffix in ("", "-wal", "-shm", "-journal")}


def _choose_port(address: str, what: str) -> str:
    host, port = parse_address(address, what)
    return address if port else f"{host}:{choose_port(host.strip('[]'))}"
