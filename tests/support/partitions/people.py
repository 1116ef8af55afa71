"""The callers' identities, and the uses that both the load and the audit try. Alice is owner and operator."""

import hashlib
import json
import secrets
from pathlib import Path

import keyquorum
from keyquorum_local.layout import Layout
from tests.support.custodian import PASSPHRASE
from tests.support.processes.aging import configure
from tests.support.processes.two_owners import add_hospital

KEY = "demo"
LABELS = {"classification": "research"}
GRANTEE = "hospital"
MEMBERS = tuple(f"member-{number}" for number in range(30))
"""They join Alice's team. Each joins once, so no later change can hide a removal that was lost."""
OWNERS = tuple(f"owner-{number}" for number in range(16))
"""The operator revokes them."""


def admit_people(layout: Layout, addresses: list[str]) -> None:
    for name in (GRANTEE, *MEMBERS, *OWNERS):
        add_hospital(layout, name)
    (layout.root / "addresses.json").write_text(json.dumps(addresses))


def content_of(name: str) -> bytes:
    """The plaintext of the data set with this name."""
    return hashlib.shake_128(name.encode()).digest(200_000)


class People:
    """Connects to the coordinator with the number ``first``, and with ``may_leave`` also to the other one."""

    def __init__(self, layout: Layout, first: int, *, may_leave: bool, state: str = "state") -> None:
        self.layout = layout
        addresses = json.loads((layout.root / "addresses.json").read_text())
        others = [f"main={addresses[1 - first]}"] if may_leave else []
        self._settings = {"coordinator": addresses[first], "other_coordinators": others}
        self._state = state

    def new_path(self) -> Path:
        return self.layout.root / f"file-{secrets.token_hex(8)}"

    def sealed(self, name: str) -> Path:
        return self.layout.root / f"{name}.kqs"

    def connect(self, name: str = "alice") -> keyquorum.Client:
        is_alice = name == "alice"
        profile = self.new_path()
        template = self.layout.profile if is_alice else self.layout.root / f"{name}.toml"
        profile.write_text(template.read_text() + ('acts_for = "alice"\n' if name in MEMBERS else ""))
        configure(profile, **self._settings, state_dir=f"{self._state}-{name}")
        passphrase = self.layout.owner_passphrase.read_text() if is_alice else PASSPHRASE
        return keyquorum.connect(profile, passphrase=passphrase)

    def read(self, client: keyquorum.Client, name: str, sealed: Path | None = None) -> None:
        """Decrypts a data set. By default the file is a local copy, so the custodians alone must refuse."""
        plain = self.new_path()
        client.decrypt(sealed or self.sealed(name), plain)
        assert plain.read_bytes() == content_of(name), f"{name} has other content"

    def use_grant(self, data_set: str) -> None:
        with self.connect(GRANTEE) as grantee:
            self.read(grantee, data_set)

    def derive_as(self, name: str) -> None:
        """A member asks for a key of Alice's, and an owner for its own.

        The first call saves the key check. Later ones must get the same key, and work while custodians are offline."""
        saved = self.layout.root / f"{'alice' if name in MEMBERS else name}.key-check"
        known = saved.read_bytes() if saved.exists() else None
        with self.connect(name) as client:
            derived = client.derive_key("data", "rows", key=KEY, epoch=1, key_check=known, **LABELS)
        if known is None:
            saved.write_bytes(derived.key_check)
