"""``keyquorum identity request``, which asks for a TLS certificate. Also ``unlock`` and ``lock``."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.ui import output
from keyquorum_runtime.terminal.durations import seconds_until

if TYPE_CHECKING:
    from keyquorum.cluster.files.key_agent.calls import Unlocked


def request(
    name: Annotated[str, typer.Argument(help="Name of the owner, operator or worker.")],
    role: Annotated[str, typer.Option(help="owner, operator or worker.")] = "owner",
    out: Annotated[Path, typer.Option(help="Folder for NAME-key.pem and NAME.csr.")] = Path(),
    as_json: output.JsonOption = False,
) -> None:
    """Create a TLS key and a signing request for its certificate.

    The coordinator's admin answers the request with `keyquorum-coordinator issue-cert --request`. The private key
    stays here. Existing files are never replaced.
    """
    from keyquorum_core.encoding.names import PRINCIPAL, check
    from keyquorum_runtime.disk.atomic import make_folder, write_new
    from keyquorum_runtime.tls.certificates import new_request

    if role not in ("owner", "operator", "worker"):
        raise typer.BadParameter("must be owner, operator or worker", param_hint="--role")
    check(PRINCIPAL, name, f"{role} name")
    key, asked = new_request(role, name)
    made = {"key": out / f"{name}-key.pem", "request": out / f"{name}.csr"}
    make_folder(out)
    write_new(made["key"], key)
    write_new(made["request"], asked, mode=0o644)
    if as_json:
        output.emit({what: str(path) for what, path in made.items()})
        return
    output.line(f"Send {made['request']} to the coordinator's admin, who runs:")
    output.line(
        f"keyquorum-coordinator issue-cert --dir DIR --role {role} --name {name} --request {name}.csr --out answer"
    )
    output.line(f"Save the answer next to {made['key']}, and name both files in your profile.")


def unlock(
    files: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="KEY_FILE...",
            help="The private key file. Default: that of the profile's owner, or else of its operator.",
        ),
    ] = None,
    period: Annotated[
        str,
        typer.Option(
            "--expires", metavar="TIME", help="When the key agent stops: a time, or a duration from 1s to 24h."
        ),
    ] = "1h",
    show: Annotated[bool, typer.Option("--list", help="Only list what is unlocked now.")] = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Start a key agent, so that you enter your passphrase only once.

    Until the agent expires, your commands and programs on this machine need no passphrase. The agent signs and decrypts
    for any program that runs as your user, but never reveals the keys. It is available only on Linux.
    """
    from keyquorum.cluster.files.key_agent import calls
    from keyquorum.cluster.files.keyfiles import passphrase_for
    from keyquorum_runtime.disk.files import read_bytes

    calls.require_linux()
    if show:
        if files:
            raise typer.BadParameter("takes no KEY_FILE", param_hint="--list")
        _show(calls.listed(), as_json)
        return
    if not 1 <= (seconds := seconds_until(period)) <= calls.MAX_SECONDS:
        raise typer.BadParameter("must be 1s to 24h", param_hint="--expires")
    contents = {path: read_bytes(path, "key file") for path in files or [_own_key_file(profile)]}
    ask = output.passphrase_source(passphrase_file)
    _show([calls.start(path, data, passphrase_for(path, ask), seconds) for path, data in contents.items()], as_json)


def _own_key_file(profile: Path | None) -> Path:
    from keyquorum.cluster.profile import load_profile

    if profile is None:
        raise typer.BadParameter("give a key file, or a profile", param_hint="KEY_FILE")
    loaded = load_profile(profile, expired=True)
    return loaded.principal("owner" if loaded.owner else "operator").stored_key()


def _show(unlocked: list[Unlocked], as_json: bool) -> None:
    if as_json:
        output.emit({"unlocked": [each._asdict() for each in unlocked]})
        return
    for each in unlocked:
        output.line(f"{each.role} {each.name} is unlocked until {output.when(each.until)}: {each.key_file}")
    if not unlocked:
        output.line("nothing is unlocked")


def lock(
    files: Annotated[
        list[Path] | None,
        typer.Argument(metavar="KEY_FILE...", help="The key file to lock. Default: all unlocked key files."),
    ] = None,
    as_json: output.JsonOption = False,
) -> None:
    """Stop the key agent that `keyquorum unlock` started.

    Programs that are still running can no longer sign or decrypt with its keys.
    """
    from keyquorum.cluster.files.key_agent import calls
    from keyquorum_runtime.disk.files import read_bytes

    calls.require_linux()
    locked = calls.lock([read_bytes(path, "key file") for path in files] if files else None)
    if as_json:
        output.emit({"locked": [{"name": each.name, "role": each.role, "key_file": each.key_file} for each in locked]})
        return
    for each in locked:
        output.line(f"{each.role} {each.name} is locked: {each.key_file}")
    if not locked:
        output.line("nothing was unlocked")
