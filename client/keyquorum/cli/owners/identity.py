"""``keyquorum identity``: creates key files for owners and operators, and requests for TLS certificates."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from keyquorum.cli.ui import output

__all__ = ["create", "request"]


def create(
    name: Annotated[str, typer.Argument(help="Name of the owner or operator: a-z, 0-9 and hyphens.")],
    role: Annotated[str, typer.Option(help="owner or operator.")] = "owner",
    out: Annotated[Path, typer.Option(help="Folder for NAME.key.json and NAME.pub.json.")] = Path(),
    suite: Annotated[
        str, typer.Option(help="Sealing suite. It must be that of a cluster key only if that key has a nested suite.")
    ] = "MLKEM768_X25519",
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Create signing and sealing keys.

    A passphrase encrypts the private keys. Existing files are never replaced.
    """
    from keyquorum.cluster.files.keyfiles import create_keys

    keys = create_keys(out, name, role, output.new_passphrase(passphrase_file, f"{name}.key.json"), suite=suite)
    made = {
        "name": keys.name,
        "role": keys.role,
        "fingerprint": keys.identity.fingerprint,
        "key_file": str(out / f"{name}.key.json"),
        "public_file": str(out / f"{name}.pub.json"),
    }
    if as_json:
        output.emit(made)
        return
    output.table("", ("", ""), list(made.items()))
    output.note("Back up the key file and its passphrase. You need both to decrypt your results.")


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
