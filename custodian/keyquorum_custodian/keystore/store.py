"""The keystore: a custodian's own keys, rosters, operators' documents, ceremonies, epochs and release records.

It is one SQLite file (:mod:`keyquorum_custodian.keystore.database`). A random 32-byte key (the key-encryption key, KEK)
encrypts every secret in it. A passphrase or another scheme wraps this key
(:mod:`keyquorum_custodian.keystore.sealing`).

Ceremony steps are on the disk before they are answered. Release records survive a crash of the process, but a power cut
can lose the latest ones (``synchronous=NORMAL``).
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from keyquorum_core.crypto import keywrap
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.ledger.cosignatures import Cosigner
from keyquorum_custodian.config import CustodianConfig
from keyquorum_custodian.keystore import schema
from keyquorum_custodian.keystore.database import RECORD, blob, connect, number, storage
from keyquorum_custodian.keystore.locked import ATTEMPTS, TOKEN_SEEDS, UNSCRUBBED, SealedKeystore
from keyquorum_custodian.keystore.records import SeedRecords
from keyquorum_custodian.keystore.sealing.record import INSTANCE_SIZE, SealingRecord, SealingScheme, TokenKey, scheme_of
from keyquorum_custodian.keystore.sealing.refused_pins import PinMark
from keyquorum_custodian.keystore.sealing.schemes import (
    PassphraseWrapping,
    Secret,
    Unwrapped,
    Wrapping,
    seal_key,
    unwrap,
)
from keyquorum_custodian.keystore.token_cleanup import clear_leftovers
from keyquorum_runtime.system.logs import logger

if TYPE_CHECKING:
    from keyquorum_custodian.keystore.sealing.token import Pkcs11Token
    from keyquorum_custodian.keystore.sealing.token_seeds import TokenSeeds

_SLOTS = re.compile(rb'"slots":([0-9]+)')
_DELEGATE = re.compile(rb'"delegate_sha256":"([0-9a-f]+)"')
_OWN_KEYS = ("ed25519", "ml-dsa-65", "hpke", "witness-ed25519", "witness-ml-dsa-44")
"""Names of the custodian's own private keys, in the order in which :meth:`Keystore.put_keys` writes them."""


class StoredRelease(NamedTuple):
    """The record of an answered release. ``released_at`` is in unix seconds, ``…_sha256`` in hex."""

    leaf_hash: bytes
    leaf: bytes
    owner: str
    released_at: int
    window: int
    development: bool
    policy_sha256: str
    policy_version: int
    decision_sha256: str
    needed_seconds: int | None = None
    """For how long a job can need the record (:mod:`keyquorum_custodian.release.pruning`)."""


class Keystore(SeedRecords):
    """An open keystore, used from one thread. :meth:`create` makes a new one, :meth:`open` opens an existing one."""

    __slots__ = ()

    # -- opening ---------------------------------------------------------------------------------------------------

    @classmethod
    def create(
        cls,
        path: Path,
        custodian_id: str,
        identity: Identity,
        recipient: RecipientKey,
        cosigner: Cosigner,
        sealing: str | Wrapping,
        *,
        opslimit: int = keywrap.DEFAULT_OPSLIMIT,
        memlimit: int = keywrap.DEFAULT_MEMLIMIT,
    ) -> Keystore:
        """Create a keystore with the custodian's private keys.

        ``sealing`` is a passphrase or another scheme. ``opslimit`` and ``memlimit`` are used only with a passphrase.
        Raises ``EXISTS`` if the file exists, and ``STORAGE``.
        """
        if isinstance(sealing, str):
            sealing = PassphraseWrapping(sealing, opslimit, memlimit)
        if sealing.token is not None and sealing.scheme is SealingScheme.PKCS11_SEEDS:
            sealing.token.check_accepts_seeds()  # first, so that a refusal leaves no key in the token
        kek = AESGCM.generate_key(256)
        wrapped = seal_key(sealing, kek, custodian_id)
        try:
            os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600))
        except FileExistsError:
            raise StateError(Reason.EXISTS, f"{path} already exists; a keystore is never overwritten") from None
        except OSError as error:
            raise UnavailableError(Reason.STORAGE, f"{path} could not be created", actual=error.strerror) from None
        store = cls(path, custodian_id, connect(path), AESGCM(kek), token=sealing.token)
        instance = os.urandom(INSTANCE_SIZE) if sealing.scheme is SealingScheme.PKCS11_SEEDS else b""
        with storage(path):
            schema.migrate(store._db, str(path))
        with store.transaction():
            store.put_meta("custodian", custodian_id.encode())
            store.put_meta(RECORD, wrapped)
            if instance:
                store.put_meta(TOKEN_SEEDS, instance)
            store.put_keys(identity, recipient, cosigner)
        if sealing.token is not None and instance:
            from keyquorum_custodian.keystore.sealing.token_seeds import TokenSeeds

            store.token_seeds = TokenSeeds(sealing.token, instance, custodian_id)
        return store

    @classmethod
    def open(cls, path: Path, secret: Secret, *, module: str = "") -> Keystore:
        """Open and unseal a keystore.

        ``secret`` depends on the keystore's scheme: a passphrase, a token's PIN, or shares. ``module`` is the PKCS#11
        library, if the scheme uses a token. Raises ``NOT_FOUND``, ``UNSUPPORTED`` (newer schema), ``STATE`` (in use),
        ``STORAGE``, and the errors of :func:`keyquorum_custodian.keystore.sealing.schemes.unwrap`: ``PASSPHRASE``,
        ``UNSEAL``, ``SEALED``. A PIN that the token has refused before is not tried.
        """
        sealed = SealedKeystore.open(path)
        try:
            return cls.unseal(sealed, secret, module=module, retry_pin=False)
        except BaseException:
            sealed.close()
            raise

    @classmethod
    def unseal(cls, sealed: SealedKeystore, secret: Secret, *, module: str = "", retry_pin: bool = True) -> Keystore:
        """Unseal a keystore whose file is already open, and take over its connection.

        Raises the errors of :meth:`open`. After an error, ``sealed`` can still be used. ``retry_pin`` is for a person
        who unseals, and who may know that the token takes a PIN now that it refused before.
        """
        opened = _unwrap(sealed, secret, module, retry_pin)
        try:
            kept = _token_seeds(opened.token, sealed) if sealed.scheme is SealingScheme.PKCS11_SEEDS else None
        except BaseException:
            if opened.token is not None:
                opened.token.close()
            raise
        store = cls(sealed.path, sealed.custodian_id, sealed.hand_over(), AESGCM(opened.kek), token=opened.token)
        store.token_seeds = kept
        try:
            store.sweep()
            if opened.token is not None:
                clear_leftovers(store, opened.token)
        except BaseException:
            sealed.take_back(store._db)
            if opened.token is not None:
                opened.token.close()
            raise
        return store

    @property
    def scheme(self) -> SealingScheme:
        """The scheme that unseals this keystore."""
        return scheme_of(self.sealing_record())

    def clear_attempts(self) -> None:
        """Reset the count of failed unseal attempts, after a correct secret."""
        with self.transaction():
            self._db.execute("DELETE FROM meta WHERE name = ?", (ATTEMPTS,))

    def put_meta(self, name: str, value: bytes) -> None:
        """Store one of the keystore's own values. Call this inside a transaction."""
        self._db.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (name, value))

    def overwrite_deleted(self) -> None:
        """Overwrite deleted keys on the disk, after a transaction that stored :data:`UNSCRUBBED`.

        If this fails, it logs a warning, and the next start tries again.
        """
        try:
            self.scrub()
            with self.transaction():
                self._db.execute("DELETE FROM meta WHERE name = ?", (UNSCRUBBED,))
        except KeyquorumError as error:
            logger().warning("deleted keys are still in the files; the next start overwrites them", why=error.message)

    # -- identity and roster ---------------------------------------------------------------------------------------

    def put_keys(self, identity: Identity, recipient: RecipientKey, cosigner: Cosigner, prefix: str = "") -> None:
        """Store the custodian's own private keys. Call this inside a transaction.

        With a ``prefix``, they are stored as a second set next to the keys in use.
        """
        secrets = (*identity.seeds(), recipient.to_seed_bytes(), *cosigner.seeds())
        for name, secret in zip(_OWN_KEYS, secrets, strict=True):
            self._put_secret(prefix + name, secret)

    def take_keys(self, prefix: str) -> None:
        """Replace the keys in use by the set with this ``prefix``. Call this inside a transaction."""
        for name in _OWN_KEYS:
            self._put_secret(name, self._secret(prefix + name))
            self._db.execute("DELETE FROM secrets WHERE name = ?", (prefix + name,))

    def _put_secret(self, name: str, secret: bytes) -> None:
        sealed = self._seal(secret, "secrets", name)
        self._db.execute("INSERT OR REPLACE INTO secrets VALUES (?, ?)", (name, sealed))

    def _secret(self, name: str) -> bytes:
        rows = self._rows("SELECT sealed FROM secrets WHERE name = ?", name)
        if not rows:
            raise UnavailableError(Reason.STORAGE, f"the private key {name} is missing in {self.path}")
        return self._unseal(blob(rows[0][0]), "secrets", name)

    def identity(self, prefix: str = "") -> Identity:
        """The custodian's signing identity. ``prefix`` is the same as for :meth:`put_keys`."""
        return Identity.from_seeds(self._secret(f"{prefix}ed25519"), self._secret(f"{prefix}ml-dsa-65"))

    def recipient(self, prefix: str = "") -> RecipientKey:
        """The custodian's own HPKE key. Its roster entry has the public part."""
        return RecipientKey.from_seed_bytes(self._secret(f"{prefix}hpke"))

    def cosigner(self, name: str, prefix: str = "") -> Cosigner:
        """The keys with which this custodian cosigns checkpoints, as the witness ``name``."""
        ed25519, ml_dsa = self._secret(f"{prefix}witness-ed25519"), self._secret(f"{prefix}witness-ml-dsa-44")
        return Cosigner.from_seeds(name, ed25519, ml_dsa)

    def newest_roster(self) -> tuple[int, str, bytes] | None:
        """``(version, digest, payload)`` of the newest roster that this custodian accepted, or None."""
        rows = self._rows("SELECT version, digest, payload FROM rosters ORDER BY version DESC LIMIT 1")
        return (number(rows[0][0]), str(rows[0][1]), blob(rows[0][2])) if rows else None

    def keep_roster(self, digest: str, version: int, payload: bytes) -> None:
        """Store an accepted roster, unless it is already stored. The caller must have checked the digest."""
        if self.roster_payload(digest) is None:
            with self.transaction():
                self._db.execute("INSERT INTO rosters VALUES (?, ?, ?)", (digest, version, payload))

    def keep_roster_envelope(self, envelope: bytes) -> None:
        """Store the verified envelope of the roster in use, for backups."""
        if envelope != self.roster_envelope():
            with self.transaction():
                self.put_meta("roster-envelope", envelope)

    def roster_envelope(self) -> bytes:
        """That envelope. Empty if only earlier releases have used this keystore."""
        rows = self._rows("SELECT value FROM meta WHERE name = 'roster-envelope'")
        return blob(rows[0][0]) if rows else b""

    def roster_payload(self, digest: str) -> bytes | None:
        """The payload of an accepted roster, or None."""
        rows = self._rows("SELECT payload FROM rosters WHERE digest = ?", digest)
        return blob(rows[0][0]) if rows else None

    # -- time ------------------------------------------------------------------------------------------------------

    def highest_time(self) -> int:
        """The latest stored time of this custodian's clock, in unix seconds; 0 if there is none."""
        rows = self._rows("SELECT value FROM meta WHERE name = 'highest-time'")
        return int.from_bytes(blob(rows[0][0]), "big") if rows else 0

    def save_highest_time(self, now: int) -> None:
        """Store the latest time of the clock. It is on the disk when this returns."""
        with self.transaction():
            self.put_meta("highest-time", now.to_bytes(8, "big"))

    # -- signed operator documents ---------------------------------------------------------------------------------

    def bulletin(self, kind: str) -> tuple[int, str, bytes] | None:
        """``(version, digest, envelope)`` of the last accepted document of this kind, or None."""
        rows = self._rows("SELECT version, digest, envelope FROM bulletins WHERE kind = ?", kind)
        return (number(rows[0][0]), str(rows[0][1]), blob(rows[0][2])) if rows else None

    def save_bulletin(self, kind: str, version: int, digest: str, envelope: bytes, now: int) -> None:
        """Store an accepted document. It is on the disk when this returns. The caller must have checked that it may
        replace the last one."""
        with self.transaction():
            self._db.execute(
                "INSERT OR REPLACE INTO bulletins VALUES (?, ?, ?, ?, ?)", (kind, version, digest, envelope, now)
            )

    # -- other modules' tables -------------------------------------------------------------------------------------

    def seal_row(self, secret: bytes, table: str, *name: str) -> bytes:
        """Encrypt a value for one row of another module's table. It cannot be decrypted in another row."""
        return self._seal(secret, table, "/".join(name))

    def unseal_row(self, sealed: object, table: str, *name: str) -> bytes:
        """Decrypt a value of :meth:`seal_row`. Raises ``STORAGE`` if it was changed or moved."""
        return self._unseal(blob(sealed), table, "/".join(name))

    # -- releases and appraisals -----------------------------------------------------------------------------------

    def record_release(self, record: StoredRelease, *, counted: bool = True) -> bool:
        """Store a release before it is answered. Returns False if this leaf was already answered."""
        with storage(self.path):
            self._synchronise("NORMAL")
            cursor = self._db.execute(
                "INSERT OR IGNORE INTO releases (leaf_hash, leaf, owner, released_at, window, development,"
                " policy_sha256, policy_version, decision_sha256, needed_seconds, counted)"
                " VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
                (*record, counted),
            )
            return cursor.rowcount == 1

    def has_release(self, leaf_hash: bytes) -> bool:
        return bool(self._rows("SELECT 1 FROM releases WHERE leaf_hash = ?", leaf_hash))

    def released_to_owner(self, job_id: str, by: int) -> bool:
        """Whether this custodian first released the job's key to its owner at ``by`` (unix seconds) or earlier."""
        rows = self._rows(
            """SELECT released_at FROM releases
            WHERE substr(leaf, instr(leaf, CAST('"job_id":"' AS BLOB)) + 10, 26) = ?
            AND instr(leaf, CAST('"recipient":"owner"' AS BLOB)) > 0 ORDER BY number LIMIT 1""",
            job_id.encode(),
        )
        return bool(rows) and number(rows[0][0]) <= by

    def releases_since(self, since: int) -> list[tuple[str, int, int, str]]:
        """``(owner, unix time, number of keys, delegate)`` of the counted releases from ``since`` on, oldest first."""
        out: list[tuple[str, int, int, str]] = []
        query = "SELECT owner, released_at, leaf, counted FROM releases ORDER BY number DESC"
        with storage(self.path):
            for owner, time, leaf, counted in self._db.execute(query):
                if time < since:
                    break
                if not counted:
                    continue
                # An hour can have a million releases, and parsing each leaf would delay the start.
                slots = _SLOTS.search(leaf)
                delegate = _DELEGATE.search(leaf)
                out.append(
                    (str(owner), number(time), int(slots[1]) if slots else 1, delegate[1].decode() if delegate else "")
                )
        return out[::-1]

    def save_appraisals(
        self, verdicts: Iterable[tuple[bytes, bytes, int, bytes]], tpm_states: Iterable[tuple[str, bytes]], now: int
    ) -> None:
        """Store accepted appraisals as ``(evidence digest, context, expires at, verdict)``, and TPM states by
        attestation key. Also deletes expired appraisals.

        All of them are encrypted, so that someone who can write the file cannot add a false one.
        """
        with self.transaction(durable=False):
            self._db.execute("DELETE FROM appraisals WHERE expires_at <= ?", (now,))
            for evidence, context, expires_at, verdict in verdicts:
                sealed = self._seal(verdict, "appraisals", evidence.hex(), context.hex(), expires_at)
                self._db.execute(
                    "INSERT OR REPLACE INTO appraisals VALUES (?, ?, ?, ?)", (evidence, context, expires_at, sealed)
                )
            for ak, state in tpm_states:
                self._db.execute(
                    "INSERT OR REPLACE INTO tpm_states VALUES (?, ?)", (ak, self._seal(state, "tpm_states", ak))
                )

    def appraisal(self, evidence: bytes, context: bytes, now: int) -> bytes | None:
        """The stored verdict on this evidence in this context, or None if there is none or it has expired."""
        rows = self._rows(
            "SELECT expires_at, sealed FROM appraisals WHERE evidence_digest = ? AND context = ? AND expires_at > ?",
            evidence,
            context,
            now,
        )
        return self._verdict(evidence, context, *rows[0]) if rows else None

    def appraisals(self, after: bytes, most: int) -> list[tuple[bytes, list[bytes]]]:
        """The next ``most`` pieces of evidence after this digest, in order, each with its stored verdicts."""
        digests = "SELECT DISTINCT evidence_digest FROM appraisals WHERE evidence_digest > ? ORDER BY 1 LIMIT ?"
        out: dict[bytes, list[bytes]] = {}
        for evidence, context, expires_at, sealed in self._rows(
            f"SELECT evidence_digest, context, expires_at, sealed FROM appraisals WHERE evidence_digest IN ({digests})"  # noqa: S608
            " ORDER BY evidence_digest",
            after,
            most,
        ):
            verdict = self._verdict(blob(evidence), blob(context), expires_at, sealed)
            out.setdefault(blob(evidence), []).append(verdict)
        return list(out.items())

    def drop_appraisals(self, evidence: Iterable[bytes]) -> None:
        """Delete the verdicts on this evidence, in every context. The change is on the disk when this returns."""
        with self.transaction():
            self._db.executemany("DELETE FROM appraisals WHERE evidence_digest = ?", [(each,) for each in evidence])

    def _verdict(self, evidence: bytes, context: bytes, expires_at: object, sealed: object) -> bytes:
        return self._unseal(blob(sealed), "appraisals", evidence.hex(), context.hex(), number(expires_at))

    def tpm_state(self, ak: str) -> bytes | None:
        """The state of the TPM in the last accepted quote with this attestation key, or None."""
        rows = self._rows("SELECT sealed FROM tpm_states WHERE ak = ?", ak)
        return self._unseal(blob(rows[0][0]), "tpm_states", ak) if rows else None


def _unwrap(sealed: SealedKeystore, secret: Secret, module: str, retry_pin: bool) -> Unwrapped:
    by = None if sealed.scheme is SealingScheme.PASSPHRASE else SealingRecord.parse(sealed.record).by
    if not isinstance(by, TokenKey) or not isinstance(secret, str):
        return unwrap(sealed.record, sealed.custodian_id, secret, module)
    mark = PinMark(sealed.path.parent, by, secret)
    if not retry_pin:
        mark.require_untried()
    try:
        opened = unwrap(sealed.record, sealed.custodian_id, secret, module)
    except RefusedError as error:
        mark.refused(error)
        raise
    if opened.token is not None:
        opened.token.session.on_refusal = mark.refused
        try:
            mark.accepted()
        except BaseException:
            opened.token.close()
            raise
    return opened


def _token_seeds(token: Pkcs11Token | None, sealed: SealedKeystore) -> TokenSeeds:
    from keyquorum_custodian.keystore.sealing.token_seeds import TokenSeeds

    instance = sealed.token_instance()
    if token is None or len(instance) != INSTANCE_SIZE:
        raise UnavailableError(Reason.STORAGE, f"{sealed.path} does not name its seeds in the token")
    return TokenSeeds(token, instance, sealed.custodian_id)


def open_keystore(config: CustodianConfig, secret: Secret) -> Keystore:
    """Open the keystore of a stopped custodian. Raises the errors of :meth:`Keystore.open`."""
    return Keystore.open(config.keystore, secret, module=config.pkcs11_module)
