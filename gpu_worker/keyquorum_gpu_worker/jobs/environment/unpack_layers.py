"""Unpacks an image into the working directory (OCI image specification, layer.md).

Arguments: the folder with the layers, then the digest of each uncompressed layer. This program runs in the sandbox and
imports only the standard library, or its backport of zstd. It follows links as if the working directory were the root.
It drops devices, FIFOs, owners, extended attributes and set-user-id bits. Its memory does not grow with a layer's size.
"""

from __future__ import annotations

import errno
import gzip
import hashlib
import os
import shutil
import sys
import tarfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import IO, Any, cast

_WHITEOUT, _OPAQUE = ".wh.", ".wh..wh..opq"
_CHUNK = 1 << 16
_KEEP_NO_HEADERS: dict[str, Any] = {"stream": True}
"""Without this option, which its type stubs lack, tarfile keeps every header in memory."""
_MOST_LINKS = 40


class _Stream:
    """Reads from a sequence of chunks, and hashes them."""

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks = iter(chunks)
        self._left = b""
        self.digest = hashlib.sha256()

    def read(self, size: int) -> bytes:
        while len(self._left) < size and (chunk := next(self._chunks, b"")):
            self.digest.update(chunk)
            self._left += chunk
        out, self._left = self._left[:size], self._left[size:]
        return out


def _chunks(parts: list[Path]) -> Iterator[bytes]:
    for part in parts:
        with part.open("rb") as file:
            while chunk := file.read(_CHUNK):
                yield chunk


def _uncompressed(parts: list[Path]) -> _Stream:
    stored = _Stream(_chunks(parts))
    if parts and parts[0].suffix == ".zst":
        return _from_zstd(stored)
    if not next(_chunks(parts), b"").startswith(b"\x1f\x8b"):
        return stored
    file = gzip.GzipFile(fileobj=cast(IO[bytes], stored), mode="rb")
    return _Stream(iter(lambda: file.read(_CHUNK), b""))


def _from_zstd(stored: _Stream) -> _Stream:
    """The library refuses a frame that needs a window of more than 128 MiB."""
    if sys.version_info >= (3, 14):
        from compression import zstd
    else:
        from backports import zstd
    file = zstd.ZstdFile(cast(IO[bytes], stored))
    return _Stream(iter(lambda: file.read(_CHUNK), b""))


def _locate(name: str) -> str:
    """The path for an entry's name. Links are followed in all components but the last."""
    *pending, last = os.path.normpath("/" + name).split("/")
    here = ["."]
    links = 0
    while pending:
        part = pending.pop(0)
        if part == "..":
            here = here[:-1] or here
        elif os.path.islink(path := "/".join([*here, part])):
            if (links := links + 1) > _MOST_LINKS:
                raise OSError(errno.ELOOP, "too many links", name)
            target = os.readlink(path)
            here = here[:1] if target.startswith("/") else here
            pending[:0] = target.split("/")
        elif part not in ("", "."):
            here.append(part)
    return "/".join([*here, last])


def _is_folder(path: str) -> bool:
    return os.path.isdir(path) and not os.path.islink(path)


def _remove(path: str, keep: set[str]) -> None:
    """Remove everything at ``path`` except the paths in ``keep``."""
    if _is_folder(path):
        for name in os.listdir(path):
            _remove(f"{path}/{name}", keep)
        if path not in keep and not os.listdir(path):
            os.rmdir(path)
    elif path not in keep and os.path.lexists(path):
        os.unlink(path)


def _apply(layer: tarfile.TarFile) -> None:
    added: set[str] = set()  # a whiteout hides only what lower layers contain
    while member := layer.next():
        path = _locate(member.name)
        folder, name = os.path.split(path)
        os.makedirs(folder, exist_ok=True)
        if name == _OPAQUE:
            added.add(folder)
            _remove(folder, added)
        elif name.removeprefix(_WHITEOUT) in ("", ".", ".."):
            continue
        elif name.startswith(_WHITEOUT):
            _remove(f"{folder}/{name.removeprefix(_WHITEOUT)}", added)
        else:
            added.add(path)
            if not (member.isdir() and _is_folder(path)):
                _remove(path, set())
                _create(layer, member, path)


def _create(layer: tarfile.TarFile, member: tarfile.TarInfo, path: str) -> None:
    if member.isdir():
        os.mkdir(path)
    elif member.issym():
        os.symlink(member.linkname, path)
    elif member.islnk():
        os.link(_locate(member.linkname), path, follow_symlinks=False)
    elif member.isreg():
        mode = 0o755 if member.mode & 0o111 else 0o644
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            shutil.copyfileobj(cast(IO[bytes], layer.extractfile(member)), file)
        os.utime(path, (member.mtime, member.mtime))  # Python's compiled files are valid only with their source's time


def main(source: Path, digests: list[str]) -> str | None:
    for number, digest in enumerate(digests):
        stream = _uncompressed(sorted(source.glob(f"layer-{number:03}.*")))
        with tarfile.open(fileobj=cast(IO[bytes], stream), mode="r|", bufsize=_CHUNK, **_KEEP_NO_HEADERS) as layer:
            _apply(layer)
        while stream.read(_CHUNK):
            pass
        if (actual := f"sha256:{stream.digest.hexdigest()}") != digest:
            return f"layer {number} has the digest {actual}, but the image's configuration names {digest}"
    return None


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), sys.argv[2:]))
