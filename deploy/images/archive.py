"""Writes an OCI image layout as one file with the same bytes in every build, and sets what its container runs.

buildah's own archives contain the time of the build, and it leaves the health check out of OCI images.
"""

from __future__ import annotations

import hashlib
import json
import tarfile
from pathlib import Path
from typing import Any

from deploy.images.roles import PREFIX, STATE, USER, Role

_SECOND = 10**9


def write_archive(layout: Path, role: Role, name: str, version: str, out: Path) -> str:
    """Returns the digest of the image's manifest. This changes ``layout``."""
    index = json.loads((layout / "index.json").read_bytes())
    (entry,) = index["manifests"]
    manifest = _take(layout, entry)
    image = _take(layout, manifest["config"])
    image["config"] = _container(role, name, version, image["config"].get("Env", []))
    manifest["config"] |= _put(layout, image)
    manifest.pop("annotations", None)  # they name the place of the base
    entry |= _put(layout, manifest)
    reference = f"localhost/{name}:{version}"
    entry["annotations"] = dict.fromkeys(("org.opencontainers.image.ref.name", "io.containerd.image.name"), reference)
    (layout / "index.json").write_text(json.dumps(index, sort_keys=True))

    partial = out.with_suffix(".partial")
    with tarfile.open(partial, "w") as archive:
        for path in sorted(layout.iterdir()):
            archive.add(path, path.name, filter=_anonymous)
    partial.replace(out)
    return str(entry["digest"])


def _container(role: Role, name: str, version: str, inherited: list[str]) -> dict[str, Any]:
    variables = dict(each.split("=", 1) for each in inherited)
    variables |= {"PATH": f"{PREFIX}/bin:{variables.get('PATH', '/usr/bin:/bin')}", "HOME": STATE, "LANG": "C.UTF-8"}
    times = {"Interval": 30 * _SECOND, "Timeout": 15 * _SECOND, "StartPeriod": 60 * _SECOND, "Retries": 3}
    return {
        "User": f"{USER}:{USER}",
        "Env": [f"{key}={value}" for key, value in variables.items()],
        "Entrypoint": [role.program],
        "Cmd": role.arguments,
        "WorkingDir": STATE,
        "ExposedPorts": {f"{port}/tcp": {} for port in role.ports},
        "Healthcheck": {"Test": ["CMD", *role.health], **times} if role.health else {"Test": ["NONE"]},
        "Labels": {"org.opencontainers.image.title": name, "org.opencontainers.image.version": version},
    }


def _take(layout: Path, descriptor: dict[str, Any]) -> Any:
    blob = layout / "blobs" / descriptor["digest"].replace(":", "/")
    document = json.loads(blob.read_bytes())
    blob.unlink()
    return document


def _put(layout: Path, document: object) -> dict[str, Any]:
    data = json.dumps(document, sort_keys=True).encode()
    digest = hashlib.sha256(data).hexdigest()
    (layout / "blobs" / "sha256" / digest).write_bytes(data)
    return {"digest": f"sha256:{digest}", "size": len(data)}


def _anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.mtime = member.uid = member.gid = 0
    member.uname = member.gname = ""
    member.mode = 0o755 if member.isdir() else 0o644
    return member
