"""``keyquorum-custodian backup`` and ``restore``."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from keyquorum_core.errors import MalformedError, Reason, printable
from keyquorum_core.times import iso
from keyquorum_custodian.cli.backup_find import about
from keyquorum_custodian.cli.options import (
    Directory,
    Json,
    Offline,
    PassphraseFile,
    RecipientKeyFile,
    RecipientPassphraseFile,
    passphrase_from,
    recipient_passphrase,
)
from keyquorum_custodian.cli.sealing import (
    Module,
    PinFile,
    Sealing,
    ShareDirectory,
    Shares,
    TokenLabel,
    choose_wrapping,
    say_rejected,
)
from keyquorum_runtime.terminal.refusals import refusals
from keyquorum_runtime.terminal.wrapping import echo

if TYPE_CHECKING:
    from keyquorum_core.backup.file import BackupStatement


_Operators = Annotated[
    Path, typer.Option(help="operators.json. Get it from the cluster's operators: it says whose rosters are trusted.")
]


def backup(
    context: typer.Context,
    directory: Annotated[Path | None, typer.Option("--dir", help="The custodian's folder.")] = None,
    to: Annotated[
        list[Path] | None,
        typer.Option(help="A recipient's public file, FILE.pub. Repeat the option for up to 16 recipients."),
    ] = None,
    out: Annotated[Path | None, typer.Option(help="The backup file to write. It must not exist.")] = None,
    admin_address: Annotated[
        str, typer.Option(help="host:port of the custodian's admin_listen, if it runs on another machine.")
    ] = "",
    offline: Offline = False,
    passphrase_file: PassphraseFile = None,
    as_json: Json = False,
) -> None:
    """Back up a custodian, or find and check its backups.

    To make a backup, use --dir, --to and --out without a command. The backup contains the seeds, certificates, signed
    documents, ledger state, releases and revocations. It is encrypted so that each recipient can decrypt it alone. A
    running custodian keeps answering requests during the backup. The backup does not contain the custodian's own keys,
    so a restored custodian gets new ones.
    """
    if context.invoked_subcommand is not None:
        return
    for name, value in (("--dir", directory), ("--to", to), ("--out", out)):
        if not value:
            raise typer.BadParameter("is required", param_hint=name)
    import asyncio

    from keyquorum_custodian.operator.backup_files import backup_running, backup_stopped, read_public
    from keyquorum_runtime.disk.files import read_bytes
    from keyquorum_runtime.system.process import harden

    assert directory is not None and to is not None and out is not None  # noqa: S101, PT018 - checked above
    with refusals(as_json):
        recipients = [read_public(read_bytes(path, "the recipient's public file", 2 << 20)) for path in to]
        if len(set(recipients)) != len(recipients):
            raise MalformedError(Reason.MALFORMED, "the same recipient is given twice with --to")
        if offline:
            harden()
            made = backup_stopped(directory, passphrase_from(passphrase_file), recipients, out, int(time.time()), _warn)
        else:
            made = asyncio.run(backup_running(directory, recipients, out, admin_address))
        _show(made, as_json, {"file": str(out), "bytes": out.stat().st_size})


def keygen(
    file: Annotated[Path, typer.Argument(help="The private key file to write. The public key is written to FILE.pub.")],
    suite: Annotated[
        str, typer.Option(help="HPKE suite of the key. To back up a key with a nested suite, add its +KEM.")
    ] = "MLKEM1024_P384",
    recipient_passphrase_file: RecipientPassphraseFile = None,
    as_json: Json = False,
) -> None:
    """Make a key pair for a recipient of backups.

    Keep FILE and its passphrase offline, away from custodians. Copy FILE.pub to
    the custodians.
    """
    from keyquorum_custodian.operator.backup_files import new_recipient
    from keyquorum_runtime.system.process import harden

    with refusals(as_json):
        harden()
        name = new_recipient(file, recipient_passphrase(recipient_passphrase_file, confirm=True), suite)
        if as_json:
            typer.echo(json.dumps({"file": str(file), "public": f"{file}.pub", "fingerprint": name}))
        else:
            echo(f"{file} is the private key. Keep it offline, and its passphrase in a different place.")
            echo(f"{file}.pub is the public key. Use it with `keyquorum-custodian backup --to`.")
            echo(f"  fingerprint  {name}")


def verify_backup(
    file: Annotated[Path, typer.Argument(help="The backup.")],
    recipient_key: Annotated[
        Path | None,
        typer.Option(
            help="A recipient's private key file. Without it, only the file's structure and digests are checked."
        ),
    ] = None,
    operators: Annotated[
        Path | None,
        typer.Option(help="operators.json from the cluster's operators. With it, the backup's roster is checked, too."),
    ] = None,
    roster: Annotated[
        Path | None,
        typer.Option(
            help="The roster at the time of the backup. With --operators and without --recipient-key, it is used to"
            " check the custodian's signature."
        ),
    ] = None,
    recipient_passphrase_file: RecipientPassphraseFile = None,
    as_json: Json = False,
) -> None:
    """Check a backup without restoring it.

    With a recipient's key, the command checks that nothing is missing, that every
    seed fits its certificate and every certificate its roster, the ledger's
    checkpoint and the custodian's signature. It writes nothing.
    """
    from keyquorum_custodian.operator.backup_files import inspect, load_recipient, verify
    from keyquorum_custodian.trust.owners import load_operators
    from keyquorum_runtime.disk.files import read_bytes
    from keyquorum_runtime.system.process import harden

    with refusals(as_json):
        trusted = load_operators(operators) if operators is not None else None
        if recipient_key is None:
            envelope = read_bytes(roster, "the roster", 16 << 20) if roster is not None else None
            statement, signed = inspect(file, envelope, trusted)
            said = (
                "structure, digests and signature"
                if signed
                else "structure and digests only; the signature was not checked"
            )
            _show(statement, as_json, {"checked": said, "seeds_checked": False, "signature_checked": signed})
            return
        harden()
        found = verify(file, load_recipient(recipient_key, recipient_passphrase(recipient_passphrase_file)), trusted)
        whose = "" if found.operators_checked else "; the roster was not checked, use --operators"
        _show(
            found.statement,
            as_json,
            {
                "checked": f"every seed, certificate, document and checkpoint{whose}",
                "seeds_checked": True,
                "signature_checked": True,
                "operators_checked": found.operators_checked,
            },
        )


def restore(
    file: Annotated[Path, typer.Argument(help="The backup.")],
    directory: Directory,
    recipient_key: RecipientKeyFile,
    operators: _Operators,
    listen: Annotated[
        str, typer.Option(help="host:port to listen on for coordinators. Default: as in the backup.")
    ] = "",
    address: Annotated[
        str, typer.Option(help="host:port where coordinators reach this custodian. Default: --listen.")
    ] = "",
    admin_listen: Annotated[
        str, typer.Option(help="host:port to listen on for this custodian's admin. Default: as in the backup.")
    ] = "",
    metrics_listen: Annotated[
        str, typer.Option(help="host:port to serve Prometheus metrics on. Default: as in the backup.")
    ] = "",
    witness_listen: Annotated[
        str, typer.Option(help="host:port to serve add-checkpoint on. Default: as in the backup.")
    ] = "",
    suite: Annotated[str, typer.Option(help="HPKE suite of the custodian's own encryption key.")] = "MLKEM768_X25519",
    sealing: Sealing = "passphrase",
    passphrase_file: PassphraseFile = None,
    shares: Shares = "",
    share_dir: ShareDirectory = None,
    token: TokenLabel = "",
    module: Module = "",
    pin_file: PinFile = None,
    recipient_passphrase_file: RecipientPassphraseFile = None,
    as_json: Json = False,
) -> None:
    """Restore a custodian from a backup into a new folder.

    The restored custodian has the old seeds and records, but a new identity and
    new keys. The command first checks the whole backup and writes nothing if a
    check fails. Afterwards, the cluster's operators replace the old card in the
    roster (`keyquorum roster change --card`). The custodian releases keys after
    you have approved the restore and the other custodians have confirmed that its
    data is up to date.
    """
    from keyquorum_custodian.backup.restore import restore as make
    from keyquorum_custodian.config import CONFIG_NAME, check_module
    from keyquorum_custodian.enrolment import CARD
    from keyquorum_custodian.operator.backup_files import load_recipient, opened, verify
    from keyquorum_custodian.trust.owners import load_operators
    from keyquorum_runtime.disk.files import read_bytes
    from keyquorum_runtime.disk.new_folders import require_unused
    from keyquorum_runtime.system.process import harden

    changes = {
        name: value
        for name, value in (
            ("listen", listen),
            ("admin_listen", admin_listen),
            ("metrics_listen", metrics_listen),
            ("witness_listen", witness_listen),
            ("pkcs11_module", module),
        )
        if value
    }
    with refusals(as_json):
        harden()
        check_module(module)
        require_unused(directory, CONFIG_NAME)
        key = load_recipient(recipient_key, recipient_passphrase(recipient_passphrase_file))
        trusted = load_operators(operators)
        # Comes first, so that officers write down no shares and no token makes a key for an invalid backup.
        custodian = verify(file, key, trusted).statement.custodian
        wrapping = choose_wrapping(
            sealing,
            custodian,
            passphrase_file=passphrase_file,
            shares=shares,
            share_dir=share_dir,
            token=token,
            module=module,
            pin_file=pin_file,
        )
        try:
            with opened(file) as source:
                made = make(
                    source,
                    key,
                    directory.absolute(),
                    wrapping,
                    trusted,
                    read_bytes(operators, "operators file"),
                    now=int(time.time()),
                    changes=changes,
                    address=address,
                    suite=suite,
                )
        except BaseException:
            say_rejected(sealing)
            raise
        kept = made.config.listen
        if address and kept and not listen and address.rpartition(":")[2] != kept.rpartition(":")[2]:
            said = f"--address has another port than `listen = {json.dumps(kept)}`, which is from the backup"
            step = f"Unless that port is forwarded, change `listen` in {made.config.path(CONFIG_NAME)}"
            _warn(f"{said}. {step}.")
        for name, old in made.moved.items():
            _warn(f"`{name}` in {CONFIG_NAME} is now {getattr(made.config, name)}. Changes to {old} no longer count.")
        fingerprint = made.card.custodian.identity.fingerprint
        card = str(made.config.path(CARD))
        if as_json:
            out = {
                "custodian": made.config.id,
                "directory": str(made.config.directory),
                "fingerprint": fingerprint,
                "card": card,
                "request": made.request_id,
                **_facts(made.checked.statement),
            }
            typer.echo(json.dumps(out))
            return
        echo(f"Restored custodian {made.config.id} in {made.config.directory}, with new keys")
        echo(f"  address      {made.card.custodian.shown_address}")
        echo(f"  fingerprint  {fingerprint}")
        echo(_text(made.checked.statement))
        echo("If the cluster was set up with a link, run `keyquorum-custodian join` with this folder now,")
        echo("and follow docs/guides/custodian/restore.md in place of the next steps.")
        echo("Next steps:")
        echo(f"  1. Send {card} to the cluster's operators for the next roster.")
        echo("     Read them the fingerprint over another channel, for example by telephone.")
        echo("  2. Save the roster that they send you as roster.json in the custodian's folder.")
        echo("  3. Start the custodian. Then approve the restore:")
        echo(f"     keyquorum-custodian approve {made.request_id} --dir {made.config.directory}")


def _warn(text: str) -> None:
    echo(printable(f"WARNING: {text}"), err=True)


def _facts(statement: BackupStatement) -> dict[str, Any]:
    return {
        **about(statement),
        "roster_version": statement.roster_version,
        "ledger_size": statement.ledger_size,
        "epochs": [each.as_json() for each in statement.epochs],
    }


def _text(statement: BackupStatement) -> str:
    made = iso(statement.created_at)
    lines = [
        f"  backup       {statement.backup_id}, number {statement.sequence} of custodian {statement.custodian} of"
        f" {statement.cluster}, made {made}",
        f"  roster       version {statement.roster_version}, {statement.roster_digest}",
        f"  ledger       {statement.ledger_size} entries",
    ]
    lines += [
        f"  key          {each.key_id} epoch {each.epoch}: {each.state}, "
        + (
            f"{each.seeds} seeds"
            if each.held == "keystore"
            else "NO SEEDS: they are in a hardware token and cannot be copied; repair the key after a restore"
        )
        for each in statement.epochs
    ]
    return printable("\n".join(lines))


def _show(statement: BackupStatement, as_json: bool, more: dict[str, Any]) -> None:
    if as_json:
        typer.echo(json.dumps({**_facts(statement), **more}))
        return
    echo(_text(statement))
    for name, value in more.items():
        if name in ("file", "bytes", "checked"):
            echo(printable(f"  {name:<12} {value}"))
