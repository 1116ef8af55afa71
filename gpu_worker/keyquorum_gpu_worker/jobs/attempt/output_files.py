"""Chooses the files of a job's outputs. Unlike a result, a data set has all files under their own names, or none."""

from __future__ import annotations

import os
from dataclasses import dataclass

from keyquorum_core.datasets.listing import ListedFile, encode_listing
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.manifest import Manifest
from keyquorum_gpu_worker.jobs.attempt.walk import FolderWalk
from keyquorum_gpu_worker.sandbox.limits import setting
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder

_IN_THE_RESULT = "The job's result has its files instead."


@dataclass(frozen=True, slots=True)
class OutputFiles:
    """The plaintext of one output: ``listing``, which is empty for a single file, and then each of ``contents``."""

    root: str
    """The output's real path."""
    listing: bytes
    contents: tuple[tuple[str, int], ...]
    """The real path and the size of each file."""

    @property
    def size(self) -> int:
        return len(self.listing) + sum(size for _, size in self.contents)


def find_outputs(folder: ScratchFolder, manifest: Manifest, output_mib: int) -> dict[str, OutputFiles]:
    """The files of each output, by its name. Raises :class:`RefusedError`: ``NOT_FOUND``, ``BUNDLE``, ``TOO_LARGE``."""
    outputs = {name: _OutputWalk(folder, path).whole(name) for name, path in _paths(manifest).items()}
    size = sum(size for output in outputs.values() for _, size in output.contents)
    if size > output_mib << 20:
        message = f"the outputs are over the limit {setting('output_mib')}"
        raise RefusedError(Reason.TOO_LARGE, message, actual=f"{size} bytes")
    return outputs


def written_outputs(folder: ScratchFolder, manifest: Manifest) -> list[str]:
    """The names of the outputs to which the job has written a file."""
    return [name for name, path in _paths(manifest).items() if _OutputWalk(folder, path).has_new_file]


def _paths(manifest: Manifest) -> dict[str, str]:
    return {} if manifest.options.outputs is None else dict(manifest.options.outputs.paths)


class _OutputWalk(FolderWalk):
    def __init__(self, folder: ScratchFolder, path: str) -> None:
        super().__init__(folder)
        self.has_new_file = False
        self._path = path
        self._files: dict[str, tuple[str, os.stat_result]] = {}
        self._root = self.resolve(str(folder.output), path) or self.resolve(str(folder.work), path) or ""
        if self._root:
            self._visit(self._root, "", (), only_new=False)
            self._follow_links()

    def _add(self, path: str, name: str, found: os.stat_result) -> None:
        self._files[name] = (path, found)
        self.has_new_file |= not self._folder.is_input(found)

    def whole(self, name: str) -> OutputFiles:
        if self.counts:
            why = "; ".join(what.removeprefix("left out: ") for what in self.counts)
            raise RefusedError(
                Reason.BUNDLE,
                f"output {name} cannot become a data set, because it has {why}",
                actual="; ".join(self.notes[:3]),
                next_step=_IN_THE_RESULT,
            )
        # Files from an earlier run at home would otherwise become the newest version.
        if not self.has_new_file:
            raise RefusedError(
                Reason.NOT_FOUND,
                f"the job wrote nothing to {self._path}, the path of its output {name}",
                next_step="Write it there, relative to the working directory or to $KEYQUORUM_OUTPUT.",
            )
        if "" in self._files:
            path, found = self._files[""]
            return OutputFiles(self._root, b"", ((path, found.st_size),))
        entries, contents = [], []
        first_names: dict[int, str] = {}
        for file_name, (path, found) in sorted(self._files.items()):
            if (first := first_names.setdefault(found.st_ino, file_name)) != file_name:
                entries.append(ListedFile(file_name, 0, same_as=first))
            else:
                entries.append(ListedFile(file_name, found.st_size, bool(found.st_mode & 0o100)))
                contents.append((path, found.st_size))
        return OutputFiles(self._root, encode_listing(entries), tuple(contents))
