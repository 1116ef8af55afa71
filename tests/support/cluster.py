"""The local cluster as tests see it."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import keyquorum
from keyquorum_core.crypto.keywrap import MIN_MEMLIMIT, load_keys, save_keys
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, sign_bulletin
from keyquorum_core.policy.bundle import POLICY_KIND, PolicyBundle
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import CLUSTER, REGION, Layout, create, policy_files
from tests.support.vendor import development_vendor

KEY = "e2e"


@dataclass(frozen=True)
class Running:
    """The cluster, and how a test submits to it."""

    layout: Layout
    cluster: Cluster
    key: str = KEY
    region: str = REGION

    def connect(self) -> keyquorum.Client:
        return keyquorum.connect(self.layout.profile, passphrase=self.layout.owner_passphrase.read_text())


def lay_out(root, **committee):
    """Create the folders of a local cluster, like :func:`keyquorum_local.layout.create` but faster."""
    return create(root, temporary=True, make_vendor=lambda now: development_vendor(), **committee)


def make_quick_to_open(key_file, passphrase):
    """Encrypt a key file again with the cheapest Argon2id. Tests open it for each command and each client."""
    keys = load_keys(key_file.read_bytes(), passphrase)
    key_file.write_bytes(
        save_keys(keys.identity, keys.recipient, passphrase, keys.role, keys.name, opslimit=1, memlimit=MIN_MEMLIMIT)
    )


def eventually(check: Callable[[], bool], what: str, seconds: float = 30.0) -> None:
    """Wait until ``check`` is true. On timeout, fail with a message that names ``what``."""
    deadline = time.monotonic() + seconds
    while not check():
        assert time.monotonic() < deadline, f"not within {seconds:.0f} s: {what}"
        time.sleep(0.1)


def files_in(folder: Path) -> Iterator[tuple[Path, bytes]]:
    """Each file below the folder of a running process, which may delete some of them meanwhile."""
    for parent, _, names in os.walk(folder):
        for path in filter(Path.is_file, (Path(parent, name) for name in names)):
            with suppress(FileNotFoundError):
                yield path, path.read_bytes()


def operator_of(running: Running) -> Identity:
    """The operator that signs the cluster's policies."""
    passphrase = running.layout.owner_passphrase.read_text()
    return load_keys((running.layout.root / "ops.key.json").read_bytes(), passphrase).identity


def sign_again(running: Running, files: Iterable[Path], **changes: Any) -> None:
    """Put the next version of the operator's document in each of these files, with these members changed."""
    operator = operator_of(running)
    for file in files:
        last = peek_bulletin(file.read_bytes())
        following = replace(last, **{"version": last.version + 1, "issued_at": int(time.time()) - 5, **changes})
        partial = file.with_suffix(".partial")
        partial.write_bytes(sign_bulletin(following, [operator]))
        partial.replace(file)


@contextmanager
def deciding(running: Running, operator: Identity, text: str, *names: str) -> Iterator[None]:
    """Add the policy ``text`` to the cluster's controls at these custodians, and remove it at the end."""

    def put(extra: dict[str, str]) -> None:
        for name in names:
            file = running.layout.custodian(name) / "bulletins" / "policy.json"
            last = peek_bulletin(file.read_bytes())
            files = {**policy_files(), **extra}
            body = PolicyBundle.make("custodian", (name,), files).body()
            now = int(time.time())
            bulletin = Bulletin(
                CLUSTER, POLICY_KIND, last.version + 1, now - 5, now + 86400, body, cluster_id=last.cluster_id
            )
            partial = file.with_suffix(".partial")
            partial.write_bytes(sign_bulletin(bulletin, [operator]))
            partial.replace(file)

    put({"own.cedar": text})
    try:
        yield
    finally:
        put({})
