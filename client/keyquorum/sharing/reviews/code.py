"""Encrypts the code of a request, and reads it. Reading runs nothing, resolves nothing and writes no named file."""

from __future__ import annotations

import hashlib
import io
import secrets
from collections.abc import Sequence
from typing import BinaryIO, Final, cast

from keyquorum.jobs.folders.folder import JobFolder
from keyquorum.jobs.outcomes.held import Limited
from keyquorum.jobs.outcomes.results import ResultFiles
from keyquorum_core.crypto.hpke import seal
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.datasets.code import JobCode, executables_digest
from keyquorum_core.datasets.request import GRANTED, MAX_CODE, GrantRequest, Terms, code_binding
from keyquorum_core.datasets.review import framed, read_frame
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.artifact import DecryptingReader, EncryptingWriter
from keyquorum_core.job.attachments import MAX_FILES, PACKS, PRIVATE
from keyquorum_core.job.bundle import BundleLimits, read_bundle, write_bundle
from keyquorum_core.job.bundle_names import NameSet, check_name
from keyquorum_core.job.manifest import MAX_SUBJECTS, Manifest, Subject, parse, payload
from keyquorum_core.job.private import MAX_PRIVATE, reveal

_LIMITS: Final = BundleLimits(max_files=MAX_SUBJECTS + 1, max_file_bytes=MAX_CODE, max_total_bytes=MAX_CODE)
_MAX_MANIFEST: Final = 1 << 20
_MAX_PACK: Final = 64 << 20


def write_code(
    sink: BinaryIO, folder: JobFolder, draft: Manifest, terms: Terms, cluster: str, owner: PublicIdentity, hpke: bytes
) -> tuple[bytes, int, str]:
    """Encrypt terms, manifest and files to ``hpke``. Returns the sealed key, and the ciphertext's size and SHA-256."""
    key, bound = secrets.token_bytes(32), code_binding(cluster, draft.owner_identity, owner)
    with EncryptingWriter(key, sink, bound) as writer:
        writer.write(framed(terms.payload()) + framed(payload(draft)))
        executable = [each.name for each in folder.files if each.executable]
        files = [(each.name, each.size, each.open) for each in folder.files]
        write_bundle(files, writer, executable=executable, limits=_LIMITS)
    size = sink.tell()
    sink.seek(0)
    return seal(hpke, key, bound), size, hashlib.file_digest(cast(io.RawIOBase, sink), "sha256").hexdigest()


def read_code(
    source: BinaryIO, request: GrantRequest, me: LoadedKeys, files: ResultFiles
) -> tuple[Terms, Manifest, str]:
    """Decrypt a request into ``files``. Returns its terms, its whole manifest and the code digest for its grant.

    Raises :class:`KeyquorumError` unless the manifest describes exactly these files."""
    bound = code_binding(request.cluster, request.sender_identity, me.identity.public)
    stored = ResultFiles()
    try:
        with DecryptingReader(me.recipient.open(request.sealed_key, bound), source, bound) as reader:
            terms = Terms.parse(read_frame(reader, Terms.MAX_BYTES))
            draft = parse(read_frame(reader, _MAX_MANIFEST))
            for each in read_bundle(reader, _LIMITS):
                stored._add(each.name, each.size, each.executable, each.reader)
        is_private = draft.options.private
        if is_private:
            draft = reveal(draft, stored[PRIVATE] if PRIVATE in stored and stored.size(PRIVATE) <= MAX_PRIVATE else b"")
        names = [name for name in stored if not (is_private and name == PRIVATE)]
        _check(terms, draft, stored, names)
        _unpack(stored, names, files, packed=draft.options.packed)
    finally:
        stored.close()
    # The digest follows from what is shown. The sender could put more into the manifest or the part that it sent.
    code = JobCode.of(draft)
    return terms, draft, (code.concealed() if is_private else code).digest(GRANTED)


def sha256_of(files: ResultFiles, name: str) -> str:
    """The digest of one file, in hex."""
    sink = _Digest()
    files.copy(name, cast(BinaryIO, sink))
    return sink.state.hexdigest()


class _Digest:
    def __init__(self) -> None:
        self.state = hashlib.sha256()
        self.write = self.state.update


def _check(terms: Terms, draft: Manifest, stored: ResultFiles, names: Sequence[str]) -> None:
    options = draft.options
    # Otherwise the sender could show harmless files, and get a grant for others.
    if sorted(Subject(name, sha256_of(stored, name)) for name in names) != list(draft.subjects):
        raise RefusedError(Reason.DIGEST, "the request's files are not those that its digest would cover")
    if executables_digest(name for name in names if stored.executable(name)) != options.executables:
        raise RefusedError(Reason.DIGEST, "the request's file modes are not those that its digest would cover")
    if (
        PRIVATE in names
        or options.secrets
        or options.service
        or options.folder_of
        or options.apart
        or options.blocks
        or options.sources
        or options.sealed_key
    ):
        raise RefusedError(Reason.GRANT, "the request has secrets or other parts that cannot be reviewed")
    if GRANTED not in options.data.values():
        raise RefusedError(Reason.GRANT, "the request's job does not read the requested data set")
    for name in terms.outputs:
        check_name(name)


def _unpack(stored: ResultFiles, subjects: Sequence[str], files: ResultFiles, *, packed: bool) -> None:
    """The files as the worker writes them: packs are replaced by their content."""
    names = NameSet()
    for name in subjects:
        if packed and name.startswith(PACKS):
            if stored.size(name) > _MAX_PACK:
                raise RefusedError(Reason.BUNDLE, "the request has a pack of small files that is too large")
            for each in read_bundle(io.BytesIO(stored[name]), BundleLimits(max_files=MAX_FILES - len(files))):
                names.add(each.name)
                files._add(each.name, each.size, each.executable, each.reader)
        else:
            names.add(name)
            start, size, executable = stored._places[name]
            stored._file.seek(start)
            files._add(name, size, executable, Limited(stored._file, size))
