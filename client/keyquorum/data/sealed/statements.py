"""Finds the signed statement of a prepared table, so that its data set carries it (docs/spec/provenance.md)."""

from __future__ import annotations

import hashlib
import logging
from dataclasses import replace
from io import BufferedReader
from pathlib import Path
from typing import Final

from keyquorum.data.sealed.sources import Plaintext
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.datasets.header import MAX_DESCRIPTION, DataSetDescription
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError
from keyquorum_core.job.provenance import ProvenanceStatement
from keyquorum_core.operators.roster import Roster
from keyquorum_runtime.disk.files import read_bytes

_SINCE: Final = "0.6"
_LOG = logging.getLogger("keyquorum")


def statement_path(output: Path) -> Path:
    """Returns the path of the statement about ``output``, in the same folder."""
    return output.with_name(f"{output.name}.provenance.json")


def with_statement(
    about: DataSetDescription, source: Path, plain: Plaintext, signer: PublicIdentity, roster: Roster
) -> DataSetDescription:
    """The description with the statement that lies beside ``source``, if there is one.

    Raises ``PROVENANCE`` if that is about other bytes. It only warns if the cluster could not accept the statement."""
    path = statement_path(source) if plain.layout == "file" else None
    if path is None or not path.exists():
        return about
    envelope = read_bytes(path, "provenance statement", ProvenanceStatement.MAX_ENVELOPE)
    with BufferedReader(plain.reader()) as content:
        digest = hashlib.file_digest(content, "sha256").hexdigest()
    # A raw table could pass as prepared, beside the statement of another file.
    if (stated := ProvenanceStatement.peek(envelope).output_sha256) != digest:
        raise RefusedError(
            Reason.PROVENANCE,
            f"{path.name} is about another file than {source.name}",
            expected=f"a file with SHA-256 {stated}",
            actual=digest,
            next_step="Prepare the table again, or move the statement away to store the file as unprepared data.",
        )
    try:
        roster.require_at_least(_SINCE, "a data set with a statement")
        statement = ProvenanceStatement.verify(envelope, signer)
    except KeyquorumError as error:
        _LOG.warning("warning: %s counts as unprepared, because %s was left out: %s", about.name, path, error.message)
        return about
    prepared = replace(about, provenance=statement.entry(about.name))
    if (size := len(prepared.payload())) > MAX_DESCRIPTION:
        raise MalformedError(
            Reason.TOO_LARGE,
            f"the names of the columns in {path.name} do not fit into the header of a data set",
            expected=f"a description of at most {MAX_DESCRIPTION} bytes",
            actual=size,
            next_step="Prepare the table with fewer columns, or with shorter names.",
        )
    return prepared
