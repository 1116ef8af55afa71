"""An independent witness, which is not a custodian. It cosigns checkpoints of its logs, and only one history of each
log.

Its folder contains its signing keys, encrypted with a passphrase, its verifier keys, and the newest checkpoint of each
log. This checkpoint is written to the disk before the witness signs. If the folder is lost or restored from an older
copy, the witness could cosign a second history. So never restore the folder: create a new witness with new keys.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from keyquorum.cluster.files.keyfiles import PassphraseSource, passphrase_for, write_new
from keyquorum.cluster.files.locking import exclusive
from keyquorum_core.crypto.keywrap import unwrap, wrap
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import MalformedError, Reason, RefusedError, StateError
from keyquorum_core.ledger.add_checkpoint import require_extension
from keyquorum_core.ledger.checkpoints import Checkpoint
from keyquorum_core.ledger.cosignatures import Cosigner
from keyquorum_core.ledger.log_keys import origin_digest, verify_log_lines
from keyquorum_core.ledger.merkle import EMPTY_ROOT
from keyquorum_core.ledger.notes import MAX_NOTE, NoteSignature, SignedNote, parse_note
from keyquorum_core.ledger.verifier_keys import SignatureType, VerifierKey
from keyquorum_core.ledger.witness_keys import WitnessKeys
from keyquorum_runtime.disk.atomic import make_folder, replace_file
from keyquorum_runtime.disk.files import read_bytes

KEYS: Final = "witness-key.json"
VKEY: Final = "witness.vkey"
STATE: Final = "witness-state.json"
_PURPOSE: Final = "keyquorum/v1/witness"
_VERSION: Final = 1
_MAX_LOGS: Final = 64
_PUBLISHED_SECONDS: Final = 60


def create_witness(folder: Path, name: str, passphrase: str) -> WitnessKeys:
    """Create a witness in ``folder``: its keys and its empty state.

    ``name`` is the name of its keys, usually a URL without ``https://``. Raises :class:`StateError` (``EXISTS``) if the
    folder has a witness already, and :class:`MalformedError` for an invalid name.
    """
    cosigner = Cosigner.generate(name)
    ed25519, ml_dsa_44 = cosigner.seeds()
    secret = jcs.dumps({"ed25519": ed25519.hex(), "ml_dsa_44": ml_dsa_44.hex(), "name": name})
    make_folder(folder)
    write_new(folder / STATE, _encode({}), private=False)
    write_new(folder / KEYS, wrap(secret, passphrase, purpose=_PURPOSE), private=True)
    write_new(folder / VKEY, cosigner.witness_key.encode().encode() + b"\n", private=False)
    return cosigner.witness_key


def parse_log_keys(text: str) -> tuple[VerifierKey, ...]:
    """Read a log's verifier keys from the text of a ``log.vkey``: one or two keys, of the types 0x01 and 0x06. Their
    name is the log's origin. Raises :class:`MalformedError`."""
    keys = tuple(VerifierKey.parse(each) for each in text.split()[:3])
    types = [key.type for key in keys]
    if types not in _LOG_TYPES or len({key.name for key in keys}) != 1:
        raise MalformedError(
            Reason.MALFORMED,
            "these are not the keys of one log",
            expected="a verifier key of type 0x01 or 0x06, or one of each in this order, with the same name",
            actual=", ".join(f"{key.name} {key.type:#04x}" for key in keys) or "none",
        )
    return keys


_LOG_TYPES: Final = (
    [SignatureType.ED25519],
    [SignatureType.ML_DSA_44],
    [SignatureType.ED25519, SignatureType.ML_DSA_44],
)


@dataclass(frozen=True, slots=True)
class _Log:
    """A log's keys, and the newest checkpoint that this witness cosigned, with the log's own signatures."""

    keys: tuple[VerifierKey, ...]
    newest: Checkpoint | None = None
    note: SignedNote | None = None

    def show(self, data: bytes) -> _Log:
        """The log at the checkpoint in ``data``, a signed note. Raises :class:`RefusedError` (``SIGNATURE…``) unless
        each of the log's keys signed it."""
        note = parse_note(data, "a checkpoint")
        checkpoint = Checkpoint.parse(note.text)
        verify_log_lines(note, checkpoint, self.keys)
        own = tuple(line for key in self.keys if (line := note.signature_of(key)) is not None)
        return _Log(self.keys, checkpoint, SignedNote(note.text, own))


class OwnWitness:
    """A running witness. It serves the logs whose origins are in ``logs``, and stores its state in the file ``state``.

    Use it from one thread only. ``clock`` returns unix seconds.
    """

    def __init__(
        self,
        cosigner: Cosigner,
        state: Path,
        known: Mapping[str, _Log],
        logs: Iterable[str],
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._cosigner = cosigner
        self._state = state
        self._known = dict(known)
        self._origins = {origin_digest(origin): origin for origin in logs}
        self._clock = clock
        self._published: dict[str, tuple[int, bytes]] = {}

    @property
    def witness_key(self) -> WitnessKeys:
        return self._cosigner.witness_key

    @property
    def sizes(self) -> dict[str, int]:
        """The number of leaves in each log's newest checkpoint, by origin."""
        logs = ((origin, self._known[origin].newest) for origin in self._origins.values())
        return {origin: newest.size if newest is not None else 0 for origin, newest in logs}

    def cosign(self, old_size: int, proof: tuple[bytes, ...], note: bytes) -> tuple[NoteSignature, ...]:
        """Cosign a checkpoint (C2SP ``add-checkpoint``).

        Raises ``LEDGER_ORIGIN`` for an unknown log, ``SIGNATURE…``, the errors of :func:`require_extension`, and
        ``STORAGE``. After an error, nothing is signed.
        """
        origin = Checkpoint.parse(parse_note(note, "a checkpoint").text).origin
        if origin not in self._origins.values():
            raise RefusedError(Reason.LEDGER_ORIGIN, "this witness does not know this log", actual=ascii(origin))
        log = self._known[origin]
        shown = log.show(note)
        assert shown.newest is not None  # noqa: S101 - for mypy
        size, root = (log.newest.size, log.newest.root) if log.newest is not None else (0, EMPTY_ROOT)
        require_extension(size, root, old_size, proof, shown.newest)
        if log.newest is None or shown.newest.size > size:
            known = {**self._known, origin: shown}
            replace_file(self._state, _encode(known))
            self._known = known
        return self._cosigner.cosign(shown.newest, int(self._clock()))

    def published(self, origin_sha256: str) -> bytes:
        """The newest checkpoint with this witness's cosignatures, which are up to a minute old. Raises
        ``NOT_FOUND``."""
        origin = self._origins.get(origin_sha256, "")
        log = self._known.get(origin)
        if log is None or log.newest is None or log.note is None:
            raise StateError(Reason.NOT_FOUND, "this witness has cosigned no checkpoint of this log")
        now = int(self._clock())
        at, data = self._published.get(origin, (0, b""))
        if not 0 <= now - at < _PUBLISHED_SECONDS:
            data = log.note.with_signatures(*self._cosigner.cosign(log.newest, now)).encode()
            self._published[origin] = now, data
        return data


@contextmanager
def open_witness(
    folder: Path,
    passphrase: PassphraseSource,
    logs: Iterable[tuple[VerifierKey, ...]],
    clock: Callable[[], float] = time.time,
) -> Iterator[OwnWitness]:
    """Open the witness in ``folder`` for these logs. Until the block ends, no other process can open it.

    Raises ``NOT_FOUND``, ``STATE`` if another process uses it, ``PASSPHRASE``, :class:`MalformedError` for a damaged
    file, and ``LEDGER_ORIGIN`` if the witness knows one of the logs with other keys.
    """
    blob = read_bytes(folder / KEYS, "the witness's key file")
    cosigner = _cosigner(unwrap(blob, passphrase_for(folder / KEYS, passphrase), _PURPOSE))
    with exclusive(folder / STATE, "witness"):
        known = _decode(read_bytes(folder / STATE, "the witness's state file", _MAX_LOGS * 2 * MAX_NOTE))
        yield OwnWitness(cosigner, folder / STATE, *_served(known, logs), clock)


def _cosigner(secret: bytes) -> Cosigner:
    what = "the witness's keys"
    fields = Fields(loads(secret, what, max_depth=1), what)
    cosigner = Cosigner.from_seeds(fields.text("name"), fields.hex("ed25519", 32), fields.hex("ml_dsa_44", 32))
    fields.done()
    return cosigner


def _served(known: dict[str, _Log], logs: Iterable[tuple[VerifierKey, ...]]) -> tuple[dict[str, _Log], tuple[str, ...]]:
    """All logs that the witness knows, with the new ones added, and the origins of the logs to serve."""
    served = {keys[0].name: keys for keys in logs}
    for origin, keys in served.items():
        if known.setdefault(origin, _Log(keys)).keys != keys:
            raise RefusedError(
                Reason.LEDGER_ORIGIN,
                f"this witness knows {origin} with other keys",
                expected=" ".join(key.encode()[:80] for key in known[origin].keys),
                actual=" ".join(key.encode()[:80] for key in keys),
                next_step="A log with new keys is a new log. Give it a new origin.",
            )
    if len(known) > _MAX_LOGS:
        raise MalformedError(Reason.TOO_LARGE, "too many logs for one witness", expected=f"at most {_MAX_LOGS}")
    return known, tuple(served)


def _encode(logs: Mapping[str, _Log]) -> bytes:
    entries = {
        origin: {
            "checkpoint": log.note.encode().decode() if log.note is not None else "",
            "keys": " ".join(key.encode() for key in log.keys),
        }
        for origin, log in logs.items()
    }
    return jcs.dumps({"logs": entries, "version": _VERSION})


def _decode(data: bytes) -> dict[str, _Log]:
    what = "the witness's state file"
    fields = Fields(loads(data, what, max_bytes=len(data), max_depth=4), what)
    if (version := fields.integer("version")) != _VERSION:
        raise MalformedError(Reason.UNSUPPORTED, f"{what} has another version", expected=_VERSION, actual=version)
    logs = fields.object("logs")
    fields.done()
    out = {}
    for origin in logs.names():
        entry = logs.object(origin)
        log = _Log(parse_log_keys(entry.text("keys", max_length=8192)))
        note = entry.text("checkpoint", max_length=MAX_NOTE, allow_empty=True).encode()
        out[origin] = log.show(note) if note else log
        entry.done()
    return out
