"""What a data's owner reviews: a request or a held result. The terminal and the console show the same values."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final, Self

from keyquorum.cluster.files.placing import place
from keyquorum.jobs.outcomes.results import ResultFiles
from keyquorum.sharing.reviews.code import sha256_of
from keyquorum_core.datasets.request import GRANTED, GrantRequest, Terms
from keyquorum_core.datasets.review import Lock
from keyquorum_core.encoding.record_fields import write_given
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.job.attachments import SOFTWARE
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.times import utc

_SHOWN_BYTES: Final = 64 << 10  # of one file
_ALL_SHOWN_BYTES: Final = 1 << 20
_HIDDEN: Final = re.compile(r"[^\t -~]|[\t ]$")


def visible(text: str) -> str:
    """One line of ASCII. Other characters can hide or reorder text, or look like others, so they become escapes."""
    return _HIDDEN.sub(lambda found: f"\\u{{{ord(found[0]):x}}}", text)


@dataclass(frozen=True, slots=True)
class ReviewItem:
    """A ``request`` or a held ``result`` from ``sender`` to the data's ``owner``, as the coordinator lists it.

    ``state`` is ``waiting``, ``approved`` or ``refused``. For the caller's own requests, the owner's signature is
    verified, and ``answer`` is the grant's id or the reason for the refusal. An approval returns ``pending`` if its
    grant is not yet committed to the ledger.
    """

    id: str
    kind: str
    sender: str
    owner: str
    state: str
    answer: str = ""

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return asdict(self)


@dataclass(frozen=True, slots=True)
class ShownFile:
    """A file prepared for display. ``lines`` is None if the file is not text, or is too large to show."""

    name: str
    size: int
    sha256: str
    executable: bool
    lines: tuple[str, ...] | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Review:
    """A verified and decrypted request or result. Close it, or use it in a ``with`` block.

    ``digest`` covers its whole content, and an approval refers to that digest. ``facts`` and ``warnings`` are safe to
    print in a terminal.
    """

    id: str
    kind: str
    sender: str
    digest: str
    facts: tuple[tuple[str, str], ...]
    warnings: tuple[str, ...]
    manifest: Manifest = field(repr=False)
    files: ResultFiles = field(repr=False)
    log: bytes = field(default=b"", repr=False)
    request: GrantRequest | None = field(default=None, repr=False)
    terms: Terms | None = None
    data_sha256: str = ""
    code_digest: str = ""
    lock: Lock | None = field(default=None, repr=False)

    def shown(self) -> Iterator[ShownFile]:
        """Every file, and the log of a result."""
        room = _ALL_SHOWN_BYTES
        for name in self.files:
            size, lines = self.files.size(name), None
            if size <= min(room, _SHOWN_BYTES) and (lines := _lines(self.files[name])) is not None:
                room -= size
            yield ShownFile(visible(name), size, sha256_of(self.files, name), self.files.executable(name), lines)

    @property
    def log_lines(self) -> tuple[str, ...]:
        """The whole log of a result."""
        return tuple(map(visible, self.log.decode("latin-1").removesuffix("\n").split("\n"))) if self.log else ()

    def save(self, directory: str | os.PathLike[str]) -> None:
        """Write the files into the new folder ``directory``. None of them becomes executable."""
        root = Path(directory)
        try:
            root.mkdir(mode=0o700, parents=True)  # in a folder that exists, the other party could replace a file
            for name in self.files:
                with place(root, name, executable=False) as file:
                    self.files.copy(name, file)
        except OSError as error:
            raise UnavailableError(
                Reason.STORAGE, f"{root} can't be written", expected="a new folder", actual=error.strerror
            ) from None

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        about = {"id": self.id, "kind": self.kind, "sender": self.sender, "digest": self.digest}
        shown = {"facts": self.facts, "warnings": self.warnings, "log": self.log_lines}
        return {**about, **shown, "files": [asdict(each) for each in self.shown()]}

    def close(self) -> None:
        """Discard the decrypted files. They cannot be read afterwards."""
        self.files.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


def _lines(data: bytes) -> tuple[str, ...] | None:
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return None
    # Python also ends a line, and so a comment, at a carriage return.
    return tuple(map(visible, re.split(r"\n|(?<=\r)(?!\n)", text.removesuffix("\n"))))


def describe_request(terms: Terms, draft: Manifest, code: str) -> tuple[list[tuple[str, str]], list[str]]:
    """The facts and the warnings about a request: every value that the code digest and the grant will have."""
    options, warnings = draft.options, []
    facts = [("command", json.dumps(draft.entrypoint))]
    for mount, digest in options.data.items():
        facts.append(("reads", f"{mount}: " + ("your data set" if digest == GRANTED else f"data set {digest}")))
        if digest != GRANTED:
            warnings.append(f"You cannot see the data set at {mount}. It can hold code or settings that the job loads.")
    software = [each for each in draft.subjects if each.name.startswith(SOFTWARE)]
    facts += [("package", each.name.removeprefix(SOFTWARE)) for each in software]
    sent = {each.sha256 for each in software}
    for name, hashes in options.pins.items():
        if others := [each for each in hashes.split() if each not in sent]:
            facts.append(("pin", f"{name} may also be: {' '.join(others)}"))
            warnings.append(f"The pins allow wheels of {name} that were not sent. Compare their digests with an index.")
    if software:
        warnings.append("Packages and images are code, and the sender chose their names. Check their digests.")
    given = {name: value for name, value in write_given(options).items() if name not in ("data", "pins", "executables")}
    facts += [(name, json.dumps(value)) for name, value in given.items()]
    facts += [
        ("resources", str(draft.resources)),
        ("evidence", ", ".join(draft.evidence_types)),
        ("purposes", ", ".join(draft.purposes) or "none"),
        ("regions", ", ".join(draft.regions)),
        *[("output", f"{json.dumps(name)}, at most {size:,} bytes") for name, size in terms.outputs.items()],
        ("results", "go to you first" if terms.review_outputs else "go to the sender, without your review"),
        ("runs", str(terms.runs or "any number")),
        ("until", f"{utc(terms.not_after)} UTC"),
        ("code digest", code),
    ]
    if not terms.outputs:
        facts.append(("output", "any files, and the log"))
        if not terms.review_outputs:
            warnings.append("Nothing limits the results. The code can copy your data into them.")
    if options.egress:
        warnings.append("The job opens network connections. It can send your data through them.")
    if options.nodes > 1:
        warnings.append(
            f"The job runs on {options.nodes} machines. It can tell your data to their hosts, through the sizes and "
            "times of its packets."
        )
    if terms.note:
        facts.append(("sender's note", terms.note))
    return facts, warnings
