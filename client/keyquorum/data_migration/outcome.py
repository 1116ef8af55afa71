"""The outcome of an owner's migration to the newest epochs."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field


@dataclass(frozen=True, slots=True)
class MigrationItem:
    """One item under a key, with a sentence about what happened to it or still has to happen."""

    kind: str
    """``data set``, ``file``, ``service``, ``sealing key``, ``secrets``, ``derived keys``, ``results`` or ``key``."""
    name: str
    key_id: str
    text: str

    def __str__(self) -> str:
        return f"{self.kind} {self.name}: {self.text}"


@dataclass(frozen=True, slots=True)
class Migration:
    """What one call of ``data_migrate`` did, and what remains."""

    moved: list[MigrationItem] = field(default_factory=list)
    blocked: list[MigrationItem] = field(default_factory=list)
    """The keys whose data was not moved because they await renewal or backups. Call the method again later."""
    left: list[MigrationItem] = field(default_factory=list)
    """The items that could not be reached or moved, and that the owner must handle."""
    waiting: list[MigrationItem] = field(default_factory=list)
    """The items that retain an earlier epoch only until a certain date. They need no action."""
    staying: list[MigrationItem] = field(default_factory=list)
    """The stored results of jobs. They cannot be moved, and retain their epoch until the owner deletes the jobs."""

    @property
    def complete(self) -> bool:
        """Whether the owner has nothing more to move."""
        return not (self.blocked or self.left)

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return {**asdict(self), "complete": self.complete}
