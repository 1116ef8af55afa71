"""Metadata of the distribution that the repository's root builds, so that a git URL is enough to install any role.

It contains the packages of all members. Its dependencies are those of the client, and each role has an extra. Versions,
dependencies, extras and commands come from the members' own files, and must be changed there.
"""

from __future__ import annotations

import tomllib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

from hatchling.metadata.plugin.interface import MetadataHookInterface
from packaging.requirements import Requirement

FOLDERS: Final = (
    "client", "core", "protos", "runtime", "custodian", "coordinator", "gpu_worker",
    "deploy/kubernetes", "deploy/local",
)  # fmt: skip
ROLES: Final = {
    "custodian": "keyquorum-custodian",
    "coordinator": "keyquorum-coordinator",
    "worker": "keyquorum-gpu-worker",
    "admission": "keyquorum-admission",
    "local": "keyquorum-local",
}


class RootMetadata(MetadataHookInterface):
    """Called by hatchling for the dynamic members of ``[project]``."""

    PLUGIN_NAME = "custom"

    def update(self, metadata: dict[str, Any]) -> None:
        files = [tomllib.loads((Path(self.root) / each / "pyproject.toml").read_text()) for each in FOLDERS]
        members = {each["project"]["name"]: each["project"] for each in files}
        client = members["keyquorum"]
        extras = {extra: [name] for extra, name in ROLES.items()}
        for member in members.values():
            extras |= member.get("optional-dependencies", {})
        metadata["version"] = f"{client['version']}+all"
        metadata["dependencies"] = needed = _others(client["dependencies"], members)
        metadata["optional-dependencies"] = {
            extra: [each for each in _others(requirements, members) if each not in needed]
            for extra, requirements in extras.items()
        }
        metadata["scripts"] = dict(client["scripts"])
        for extra, name in ROLES.items():
            metadata["scripts"] |= dict.fromkeys(members[name].get("scripts", ()), f"keyquorum_roles:{extra}")
        metadata["entry-points"] = members["keyquorum-local"]["entry-points"]


def _others(requirements: Iterable[str], members: dict[str, Any]) -> list[str]:
    """The packages of others that these requirements lead to. Members are replaced with what they need themselves."""

    def walk(texts: Iterable[str]) -> Iterator[str]:
        for text in texts:
            needed = Requirement(text)
            if needed.name not in members:
                yield text
                continue
            member = members[needed.name]
            yield from walk(member.get("dependencies", ()))
            for extra in sorted(needed.extras):
                yield from walk(member["optional-dependencies"][extra])

    return sorted(set(walk(requirements)))
