"""Describes a data set in a file. Callers see the same members for both formats."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.job.artifact import plaintext_size

if TYPE_CHECKING:
    from keyquorum_core.job.data_file import DataHeader

DEFAULT_NAME = "files"
NO_KEY_CHECK = bytes(16)
"""What stands for the key check of a sealed data set, which has none."""


@dataclass(frozen=True, slots=True)
class DataFile:
    """A data set in a file, with its owner, its size and the key that decrypts it."""

    cluster: str
    owner: str
    key_id: str
    epoch: int
    name: str
    classification: str
    export_control: str
    file_id: str
    """32 bytes in hex that stay the same when the file is rewrapped. For a sealed data set, this is its digest."""
    size: int
    """The size of the decrypted data in bytes, or 0 if that is unknown."""
    _stored: DataSetHeader | DataHeader = field(repr=False)
    rewrap_before: int = 0
    """The time (unix seconds) by which to rewrap the file, because the key's policy then allows its epoch to be
    destroyed. It is 0 if the epoch is the newest or has no schedule, or if the coordinator was not asked."""
    doubt: str = ""
    """A readable explanation of why the data key could not be confirmed when the file was written."""
    missing: tuple[str, ...] = ()
    """Custodians whose answers could have confirmed the key."""
    content_id: str = field(default="", compare=False)
    """The id under which the client has registered a file under a data key. It changes with each rewrap. Empty if the
    file was only read, or is registered under ``file_id``."""

    @staticmethod
    def of(sealed: DataSetHeader, rewrap_before: int = 0) -> DataFile:
        """Describe a sealed data set."""
        about = sealed.description
        return DataFile(
            cluster=about.cluster,
            owner=about.owner,
            key_id=sealed.key_id,
            epoch=sealed.epoch,
            name=about.name,
            classification=about.classification,
            export_control=about.export_control,
            file_id=sealed.digest,
            size=plaintext_size(about.body_size),
            _stored=sealed,
            rewrap_before=rewrap_before,
        )

    @staticmethod
    def under_data_key(
        header: DataHeader, size: int, rewrap_before: int = 0, doubt: str = "", missing: tuple[str, ...] = ()
    ) -> DataFile:
        """Describe a data set under a data key."""
        return DataFile(
            cluster=header.cluster,
            owner=header.owner,
            key_id=header.key_id,
            epoch=header.epoch,
            name=header.name,
            classification=header.classification,
            export_control=header.export_control,
            file_id=header.file_id,
            size=size,
            _stored=header,
            rewrap_before=rewrap_before,
            doubt=doubt,
            missing=missing,
        )

    @property
    def confirmed(self) -> bool:
        """Whether the file is encrypted under a confirmed key. If not, keep the original data."""
        return isinstance(self._stored, DataSetHeader) or self._stored.confirmed

    @property
    def epochs(self) -> frozenset[int]:
        """All epochs that the file depends on. An unconfirmed file can depend on several."""
        if isinstance(self._stored, DataSetHeader):
            return frozenset({self.epoch})
        return frozenset(each.epoch for each in self._stored.keys)

    @property
    def sealed(self) -> DataSetHeader | None:
        """The signed header, or None if the data set is under a data key."""
        return self._stored if isinstance(self._stored, DataSetHeader) else None

    @property
    def header(self) -> DataHeader:
        """The header of a data set under a data key.

        For a sealed data set, it has this object's fields, with zeros as the key check.
        """
        from keyquorum_core.job.data_file import DataHeader

        if isinstance(self._stored, DataHeader):
            return self._stored
        names = {name: getattr(self, name) for name in _NAMES}
        return DataHeader(**names, key_check=NO_KEY_CHECK.hex())

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        facts: dict[str, object] = {name: getattr(self, name) for name in _NAMES}
        if isinstance(self._stored, DataSetHeader):
            about = self._stored.description
            facts |= {"digest": self.file_id, "layout": about.layout}
            facts |= {"regions": list(about.regions), "purposes": list(about.purposes)}
        if self.content_id:
            facts["content_id"] = self.content_id
        return facts | {
            "key_check": NO_KEY_CHECK.hex() if self.sealed else self.header.key_check,
            "size": self.size,
            "rewrap_before": self.rewrap_before,
            "confirmed": self.confirmed,
            "missing": list(self.missing),
        }


_NAMES = ("cluster", "owner", "key_id", "epoch", "name", "classification", "export_control", "file_id")
