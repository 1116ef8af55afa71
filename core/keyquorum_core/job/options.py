"""The optional members of a manifest (docs/spec/manifest.md).

A member that has its default value is not written. A manifest without options therefore has the same bytes in every
release. A reader refuses a member that it does not know, so no node can ignore an option.

A member with a setting's kind in its annotation is also a setting of job.toml, and its docstring is the manual's text.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated, Final

from keyquorum_core.crypto.delegate import DELEGATE, Delegate
from keyquorum_core.encoding.names import JOB_ID, SHA256_HEX
from keyquorum_core.encoding.record_fields import (
    Bool,
    FieldKind,
    binary,
    check_members,
    integer,
    nested,
    optional,
    table,
    text,
    texts,
    write_given,
)
from keyquorum_core.encoding.setting_fields import BOOLEAN
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.job.outputs import OutputRequest
from keyquorum_core.job.service import SERVICE, Service
from keyquorum_core.job.setting_kinds import (
    ARGUMENT,
    DESTINATIONS,
    VARIABLES,
    WHO_MAY_RUN,
    WHOLE_NUMBER,
    WORD_SET,
)
from keyquorum_core.job.shared_fields import (
    ANYWHERE,
    CHANNEL,
    EGRESS,
    MAX_DATA_SETS,
    MAX_NODES,
    PUBLIC_SOURCE,
    SOURCE_FEATURE,
)


def _described(pattern: str, words: str) -> FieldKind:
    return replace(text(pattern), words=words)


_VARIABLE: Final = _described(
    r"(?!KEYQUORUM_(?!ARRAY_))[A-Za-z_][A-Za-z0-9_]{0,63}",
    "names of letters, digits and _ that do not begin with KEYQUORUM_",
)
_VALUE: Final = _described(r"[^\x00\ud800-\udfff]{0,4096}", "strings of at most 4096 characters")
_LEAF_ROOM: Final = 6800  # the bytes of a release's leaf that are left for its ranks and its egress
_OF_SERVICES: Final = {
    *["architecture", "data", "egress", "env", "packages", "private", "sealed_key", "service", "stream"],
    *["blocks", "files", "project", "sources"],
}
_ONLY_READ: Final = {
    **dict.fromkeys(("delegate", "no_review", "pins", "worker_images"), "manifest-0.3"),
    **dict.fromkeys(("private", "version"), "manifest-0.4"),
    "files": "manifest-0.6",
}
"""The options that ask nothing of a machine, each with the format that brought it. A worker of an earlier release would
refuse such a manifest, so the job needs a worker that reads this format. Every other option is a feature of its own."""
MANIFEST_FORMATS: Final = frozenset(_ONLY_READ.values())
"""The features that every worker of this release has, because it can read these options."""
_PACKAGE: Final = _described("[a-z0-9][a-z0-9-]{0,127}", "names of packages")
_DIGESTS: Final = _described("[0-9a-f]{64}( [0-9a-f]{64})*", "SHA-256 digests, separated by spaces")
_IMAGE: Final = _described(r"[^\x00-\x1f\x7f-\x9f\ud800-\udfff]{1,128}", "names of images in the reference values")
_FILE: Final = _described(r"[^\x00\ud800-\udfff]{1,4096}", "names of files")
_MOUNT: Final = _described(r"(/[A-Za-z0-9_][A-Za-z0-9._-]{0,63}){1,8}", "absolute paths, such as /data/cohort")


@dataclass(frozen=True, slots=True, kw_only=True)
class JobOptions:
    """The optional members of a manifest. Raises :class:`MalformedError` for invalid values."""

    env: Annotated[Mapping[str, str], table(_VARIABLE, _VALUE, 64), VARIABLES] = field(default_factory=dict, hash=False)
    """An environment variable, which is secret only in a private manifest. Its name cannot begin with ``KEYQUORUM_``.
    ``3.10`` arrives as written, and an integer in decimal."""
    secrets: Annotated[tuple[str, ...], texts(_VARIABLE, 64)] = ()
    """The names of the secrets in the bundle."""
    # The name:port pairs to which the job may connect.
    egress: Annotated[tuple[str, ...], EGRESS, DESTINATIONS, ARGUMENT] = ()
    packages: Annotated[str, text(r"(python-3\.[0-9]{1,2})?")] = ""
    """The Python that the wheels in the bundle are for."""
    image: Annotated[str, text(r"(sha256:[0-9a-f]{64})?")] = ""
    """The ID of the image in the bundle: the digest of its configuration."""
    architecture: Annotated[str, text("(x86_64|aarch64)?")] = ""
    """The processor that the wheels or the image are for."""
    packed: Bool = False
    """Whether the bundle contains packs of small files."""
    folder_of: Annotated[str, text(f"({JOB_ID.pattern})?")] = ""
    """The job whose bundle contains this job's files."""
    apart: Annotated[Mapping[str, str], table(text("inputs|software"), text(f"({JOB_ID.pattern})?"), 2)] = field(
        default_factory=dict, hash=False
    )
    """The artifacts with files that are not in the bundle, each with the job that uploaded it, if not this one."""
    blocks: Annotated[str, text("([0-9a-f]{32})?")] = ""
    """The id of the list of the stored blocks that have the job's software (docs/spec/software.md)."""
    sources: Annotated[tuple[str, ...], texts(text(PUBLIC_SOURCE), 16)] = ()
    """The indexes and registries from which the worker downloads the job's public software."""
    data: Annotated[Mapping[str, str], table(_MOUNT, text(SHA256_HEX), MAX_DATA_SETS)] = field(
        default_factory=dict, hash=False
    )
    """The digests of the job's data sets, by the path at which the job sees them."""
    outputs: Annotated[OutputRequest | None, optional(nested(OutputRequest))] = None
    """The paths that the worker seals as data sets."""
    no_review: Annotated[tuple[str, ...], texts(text(SHA256_HEX), MAX_DATA_SETS)] = ()
    """The digests of the data sets whose owners may not review the job's results."""
    stream: Annotated[Bool, BOOLEAN, ARGUMENT, WHO_MAY_RUN] = False
    """``true`` [reads the data sets from the store](../guides/owner/data.md#stream-a-data-set) while the job runs. The
    store then sees which blocks it reads."""
    sealed_key: Annotated[bytes, binary(256 << 10, 0)] = field(default=b"", repr=False)
    """For a job that was packed without a network: its key, as the header of a data set."""
    executables: Annotated[str, text("([0-9a-f]{64})?")] = ""
    """The digest of the names of the executable files (:func:`keyquorum_core.datasets.code.executables_digest`)."""
    project: Bool = False
    """Whether the folder has a project's own packages, which a worker of release 0.5 would not find."""
    pins: Annotated[Mapping[str, str], table(_PACKAGE, _DIGESTS, 1024)] = field(default_factory=dict, hash=False)
    """For each package, the digests that its wheel may have. A code digest covers them in place of the wheels."""
    worker_images: Annotated[tuple[str, ...], texts(_IMAGE, 16), WORD_SET, ARGUMENT, WHO_MAY_RUN] = ()
    """Only these images may get the key, by their [names in the reference values](../guides/operator/attest.md).
    Default: any accepted image."""
    nodes: Annotated[int, integer(1, MAX_NODES), WHOLE_NUMBER, WHO_MAY_RUN] = 1
    """The number of [machines](../guides/owner/several-machines.md). Each gets the ``resources``; ``output_mib`` holds
    for all together."""
    service: Annotated[Service | None, SERVICE] = None
    delegate: Annotated[Delegate | None, DELEGATE] = None
    """Who signs in the owner's place."""
    private: Bool = False
    """Whether the command, variables and files are named only in the bundle (:mod:`keyquorum_core.job.private`)."""
    files: Annotated[tuple[str, ...], texts(_FILE, 4096)] = ()
    """For a policy that reads them: the names of all files of a private manifest, without their digests."""
    version: Annotated[int, integer(1, 2)] = 1
    """With 2, custodians seal the owner's shares only to one-time keys, and only post-quantum receipts count."""

    def __post_init__(self) -> None:
        check_members(self, "job")
        if 67 * self.nodes + sum(len(each) + 3 for each in self.egress) > _LEAF_ROOM:
            raise MalformedError(
                Reason.TOO_LARGE, f"the names in `egress` are too long for a job on {self.nodes} machines"
            )
        if not set(self.no_review) <= set(self.data.values()):
            raise MalformedError(Reason.MALFORMED, "job: bad field 'no_review'", expected="digests that are in `data`")
        if self.files and not self.private:
            raise MalformedError(Reason.MALFORMED, "job: bad field 'files'", expected="a private manifest")
        if self.service is None:
            if ANYWHERE in self.egress:
                raise MalformedError(
                    Reason.MALFORMED, "job: bad field 'egress'", expected=EGRESS.words, actual=ANYWHERE
                )
        elif self.egress != (ANYWHERE,) or not set(write_given(self)) <= _OF_SERVICES:
            expected = f"sealed_key, egress {ANYWHERE}, and optionally data, stream, env, private and software"
            raise MalformedError(Reason.MALFORMED, "a service has wrong options", expected=expected)

    @property
    def data_sets(self) -> tuple[str, ...]:
        """The digests in :attr:`data`, sorted and each once."""
        return tuple(sorted(set(self.data.values())))

    @property
    def has_channel(self) -> bool:
        """Whether the job or service can be called while it runs."""
        return CHANNEL in self.egress or bool(self.service and self.service.port)

    @property
    def needs(self) -> frozenset[str]:
        """The features that a worker must have: the options that it must act on, its Python and its processor."""
        options = {_ONLY_READ.get(name, name) for name in write_given(self)}
        if CHANNEL in self.egress:
            options.add("channel")
        options.update(SOURCE_FEATURE + source for source in self.sources)
        return frozenset({*options, self.packages, self.architecture} - {"", "architecture", "sources"})
