"""Pins Debian's packages by their SHA-256, downloads them with apt, and unpacks them.

The packages' installation scripts never run: they would write dates, random values and facts about this machine.
"""

from __future__ import annotations

import hashlib
import json
import re
import tempfile
import tomllib
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from urllib.parse import quote, unquote

from deploy.guest.toolbox import run
from keyquorum_core.errors import Reason, UnavailableError

_PINS = Path(__file__).with_name("packages.json")
_KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"


def pinned(*sets: str) -> dict[str, str]:
    """The SHA-256 of each package in these sets, by its path in the archive."""
    pins = json.loads(_PINS.read_text())
    return {path: digest for name in sets for path, digest in pins[name].items()}


def digest_of(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


@dataclass(frozen=True, slots=True)
class Archive:
    """A Debian mirror and a folder of downloads. Neither is trusted. Without ``mirror``, apt's own is used."""

    cache: Path
    mirror: str = ""

    def unpack(self, packages: Mapping[str, str], root: Path) -> None:
        """Raises :class:`UnavailableError` if a package cannot be obtained with its pinned digest."""
        self.cache.mkdir(parents=True, exist_ok=True)
        root.mkdir(parents=True, exist_ok=True)
        with ThreadPoolExecutor(4) as pool:
            for file in pool.map(self._fetch, packages, packages.values()):
                run("dpkg-deb", "--extract", file, root)
        links = {name: f"usr/{name}" for name in ("bin", "sbin", "lib", "lib64")} | {"usr/bin/awk": "mawk"}
        for name, target in links.items():
            if not (root / name).is_symlink():
                (root / name).symlink_to(target)

    def _fetch(self, path: str, digest: str) -> Path:
        file = self.cache / f"{digest}.deb"
        if file.exists() and digest_of(file) == digest:
            return file
        mirror = self.mirror or _apts_mirror()
        url = f"{_security(mirror) if path.startswith('pool/updates/') else mirror}/{quote(path)}"
        with tempfile.TemporaryDirectory(dir=self.cache) as folder:
            partial = Path(folder).absolute() / "package.deb"
            run(
                *("/usr/lib/apt/apt-helper", "download-file", url, partial, f"SHA256:{digest}"),
                next_step="Mirrors drop old versions. Give --mirror an archive that keeps them, or run"
                " `python -m deploy.guest pin` for today's versions, which changes the measurements.",
            )
            return partial.replace(file)


def pin(mirror: str, *, security: bool) -> None:
    """Write packages.json with the newest versions in the mirror's signed index."""
    mirror = mirror or _apts_mirror()
    wanted = tomllib.loads(_PINS.with_suffix(".toml").read_text())
    sources = [f"{mirror} {wanted['suite']}"]
    if security:
        sources.append(f"{_security(mirror)} {wanted['suite']}-security")
    with tempfile.TemporaryDirectory() as folder:
        apt = _private_apt(Path(folder), sources)
        run("apt-get", apt, "update", "--error-on=any")
        depends = run("apt-cache", apt, "depends", "linux-image-cloud-amd64")
        kernel, abi = re.findall(r"Depends: linux-image-((\S+)-cloud-amd64)", depends)[0]
        listing = ("apt-get", apt, "--print-uris", "-qq", "-oAcquire::ForceHash=SHA256")
        pins = {}
        for name, each in wanted["sets"].items():
            text = run(*listing, "install", "--no-install-recommends", *each["complete"])
            if each["alone"]:
                text += run(*listing, "download", *(one.format(kernel=kernel, abi=abi) for one in each["alone"]))
            pins[name] = dict(re.findall(r"/(pool/\S+)' .* SHA256:(\w{64})", unquote(text)))
    _PINS.write_text(json.dumps(pins, indent=1, sort_keys=True) + "\n")


def _private_apt(folder: Path, sources: list[str]) -> str:
    """The option with which apt sees only these sources and an empty system."""
    for name in ("lists/partial", "archives/partial", "empty"):
        (folder / name).mkdir(parents=True)
    (folder / "status").touch()
    (folder / "sources.list").write_text(
        "".join(f"deb [signed-by={_KEYRING}] {each} main contrib non-free non-free-firmware\n" for each in sources)
    )
    places = {"State": "", "Cache": "", "State::status": "status", "Etc::sourcelist": "sources.list"}
    places |= {"Etc::sourceparts": "empty", "Etc::preferencesparts": "empty"}
    settings = "".join(f'Dir::{name} "{folder / path}";\n' for name, path in places.items())
    (folder / "apt.conf").write_text(f'#clear APT::Update;\nAPT::Architecture "amd64";\n{settings}')
    return f"--config-file={folder}/apt.conf"


@cache
def _apts_mirror() -> str:
    listed = run("apt-get", "update", "--print-uris")  # this only prints
    if found := re.search(r"'(\S+/debian)/dists/", listed):
        return found[1]
    raise UnavailableError(Reason.NOT_FOUND, "apt has no Debian mirror on this machine", next_step="Use --mirror URL.")


def _security(mirror: str) -> str:
    return "/debian-security".join(mirror.rsplit("/debian", 1))
