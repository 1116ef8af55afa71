"""Makes the keys and the profile of an owner or operator who joins with a link, and keeps its roster current."""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from pathlib import Path

from keyquorum.cluster.files.keyfiles import PublicKeys, create_keys, unlock
from keyquorum.cluster.profile import ROSTERS, follow_profile, load_profile
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.joining.register import Register
from keyquorum_core.operators.roster import MAX_ROSTER, peek_roster
from keyquorum_runtime.disk.atomic import replace_file
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.joining import install
from keyquorum_runtime.joining.member import Member, check_same, make_request, open_link
from keyquorum_runtime.joining.memory import JoiningStore
from keyquorum_runtime.joining.moving import follow_move, with_member


def key_file(profile: Path, role: str, name: str) -> Path:
    if profile.exists():
        return load_profile(profile, expired=True).principal(role).key_file
    return profile.parent / f"{name}.key.json"


def begin(
    link: str, profile: Path, role: str, name: str, passphrase: Callable[[Path], str], roster: Path | None = None
) -> Member:
    """Makes the keys and the request, unless they exist. A profile that was written by hand keeps its keys.

    An operator without a profile begins its chain with the file ``roster``, if it gives one."""
    folder = profile.parent
    found = open_link(link, folder, role, name)
    if not JoiningStore(folder).begun:
        pinned = load_profile(profile, expired=True).roster if profile.exists() else None
        first = pinned
        if pinned is None and roster is not None:
            first = peek_roster(read_bytes(roster, "the roster", 2 * MAX_ROSTER))
        check_same(folder, first.cluster if first else found.cluster, found.cluster)
        file = key_file(profile, role, name)
        if pinned or file.exists():
            keys = unlock(file, role, name, passphrase)
            public = PublicKeys(name, role, keys.identity.public, keys.recipient.public)
        else:
            public = create_keys(folder, name, role, passphrase(file))
        parts = {"public": public.to_bytes(), "csr": install.signing_request(folder, role, name)}
        if role == "operator":
            parts["roster"] = first.digest.encode() if first else b""
        make_request(folder, found, role, name, parts)
    if roster is not None and not profile.exists():
        JoiningStore(folder).learn(installed=read_bytes(roster, "the roster", 2 * MAX_ROSTER))
    return Member(folder)


def register_of(member: Member, profile: Path) -> Register:
    """The member's verified documents, under the profile's roster or a later one. The profile does not change."""
    # The profile also follows custodians. The board could hide that roster, and show documents of former operators.
    pinned = load_profile(profile, expired=True).roster_envelope if profile.exists() else b""
    return member.learn(pinned)


def update_profile(member: Member, profile: Path) -> Register:
    """Writes the profile once the member is admitted, and pins each later roster. Returns the member's verified
    documents."""
    follow_move(member, profile)
    pinned = load_profile(profile, expired=True) if profile.exists() else None
    register = member.learn(pinned.roster_envelope if pinned else b"")
    if pinned is not None and not register.misses_sponsor:
        newer = [each for each in register.chain if each.version > pinned.roster.version]
        if newer and newer[-1].issued_at <= time.time():
            follow_profile(profile, [each.envelope for each in newer])
        elif member.memory.get("unreached").decode() in {each.digest for each in newer}:
            return register  # the profile is still older than the words
    is_joining = member.memory.get("unreached") or not member.memory.get("joined")
    if is_joining and not install.lacking(register, member.request):
        if pinned is None:
            _write_profile(member, profile, register)
        member.memory.note_joined()
    return register


def require_not_removed(member: Member, register: Register) -> None:
    """A removal withdraws the member's request, so waiting would never end."""
    if member.memory.get("joined") and str(member.request) not in register.members():
        raise RefusedError(
            Reason.APPROVAL,
            f"the operators have removed {member.request}, and its fingerprint phrase no longer works",
            next_step=f"To return with the same key file, delete {member.memory.path} and the profile.toml beside it,"
            " and nothing else. Then join again.",
        )


def catch_up(profile: Path) -> bool:
    """Gives a profile that has joined the newest roster from the board. Raises :class:`KeyquorumError`.

    An operator's profile also follows a roster that never reached the board, and is useless until the custodians have
    it. So this sends such a roster again, and returns whether it did."""
    member = Member(profile.parent, seconds=3)
    member.look()
    chain = update_profile(member, profile).chain
    if member.request.role != "operator" or not chain or member.sees(chain[-1]):
        return False
    taken = [member.restore(roster.envelope) for roster in chain if not member.sees(roster)]
    return taken[-1]


def use_certificate(profile: Path, member: Member, recertification: bytes = b"") -> None:
    """Fetches the member's TLS certificate from the board, and names it in the profile."""
    install.install_certificate(member, recertification)
    # A profile that was written by hand can name other files.
    text = read_bytes(profile, "profile").decode()
    heading = re.search(rf"(?m)^\[{member.request.role}\].*\n", text)
    if heading is not None:
        section = with_member(text[heading.end() :], "tls_certificate", f"{member.request.name}-cert.pem")
        section = with_member(section, "tls_key", f"{member.request.name}-key.pem")
        replace_file(profile, (text[: heading.end()] + section).encode())


def _write_profile(member: Member, profile: Path, register: Register) -> None:
    folder, own = member.folder, member.request
    install.install_roster(register, folder / "roster.json", folder / "operators.json", folder / ROSTERS)
    replace_file(folder / "drill.pub.json", register.admitted("coordinator")[0].parts["public"])
    text = (
        f'{install.caller_settings(register, member.board.moved_to)}roster_sha256 = "{register.chain[-1].digest}"\n'
        'state_dir = "state"\ndrill = "drill.pub.json"\n\n'
        f'[{own.role}]\nname = "{own.name}"\nkey = "{own.name}.key.json"\n{install.install_certificate(member)}'
    )
    replace_file(profile, text.encode())
