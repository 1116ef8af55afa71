"""``keyquorum sign FILE --operator-key KEY``: adds signatures to a roster, bulletin or order, without a network."""

from __future__ import annotations

from pathlib import Path

import typer

from keyquorum.cli.commands.documents.bulletin import show_bulletin, show_order
from keyquorum.cli.commands.rosters.roster import (
    ask_for_signatures,
    show_roster,
    show_unfinished,
    warn_of_lost_holders,
)
from keyquorum.cli.ui import output


def sign_file(
    file: Path, keys: list[Path], out: Path | None, passphrase_file: Path | None, *, ask: bool, as_json: bool
) -> None:
    """Signs the document in ``file``, and writes it to the new file ``out`` or back to ``file``.

    With ``ask``, the operator first reads the document and confirms. The file is read once, so that exactly what was
    shown is signed.
    """
    from keyquorum.admin.documents import bulletins
    from keyquorum.admin.keys.orders import cosign_order, is_order
    from keyquorum.admin.proposals.rival_rosters import require_first_of_version
    from keyquorum.admin.rosters.editing import cosign_roster
    from keyquorum.admin.rosters.review import own_previous
    from keyquorum.cluster.files.keyfiles import unlock
    from keyquorum_core.operators.bulletin import MAX_BULLETIN_ENVELOPE
    from keyquorum_runtime.disk.files import read_bytes

    envelope = read_bytes(file, "document", max_bytes=MAX_BULLETIN_ENVELOPE)
    if ask:
        _show(envelope, keys)
        typer.confirm("Sign it? A signature cannot be taken back.", abort=True, err=True)
    passphrase = output.passphrase_source(passphrase_file)
    signers = [unlock(path, "operator", None, passphrase) for path in keys]
    names, identities = [each.name for each in signers], [each.identity for each in signers]
    if is_order(envelope):
        _write(cosign_order(envelope, identities), file, out)
        if not ask:
            show_order(envelope, names, as_json)
    elif _is_bulletin(envelope):
        bulletin, signed = bulletins.cosign(envelope, identities)
        _write(signed, file, out)
        if not ask:
            show_bulletin(bulletin, names, as_json)
    else:
        made = cosign_roster(envelope, identities)
        for key in keys:
            require_first_of_version(key.with_name("profile.toml"), made.roster, [own.public for own in identities])
        _write(made.envelope, file, out)
        before = own_previous(made.roster, *keys)
        if ask:
            ask_for_signatures(made.envelope, out or file, before)
        else:
            show_unfinished(made.envelope, out or file, before, as_json)
    if not as_json:
        output.note(f"{out or file} now has the signature of {', '.join(names)}.")


def _is_bulletin(envelope: bytes) -> bool:
    from keyquorum_core.crypto.signing import peek_type
    from keyquorum_core.operators.bulletin import BULLETIN_TYPES, MAX_BULLETIN_ENVELOPE

    return peek_type(envelope, "document", MAX_BULLETIN_ENVELOPE) in BULLETIN_TYPES


def _show(envelope: bytes, keys: list[Path]) -> None:
    from keyquorum.admin.keys.orders import is_order
    from keyquorum.admin.rosters.review import own_previous
    from keyquorum_core.operators.bulletin import peek_bulletin
    from keyquorum_core.operators.roster import peek_roster
    from keyquorum_runtime.joining.differences import changes

    if is_order(envelope):
        show_order(envelope, None, as_json=False)
    elif _is_bulletin(envelope):
        show_bulletin(peek_bulletin(envelope), None, as_json=False, body=True)
    else:
        roster = peek_roster(envelope)
        before = own_previous(roster, *keys)
        show_roster(roster, None, False, before)
        # The summary lacks most keys. And the signer's copy of the earlier version could be from the same author.
        output.line("All that you would sign")
        for each in changes(None, roster):
            output.detail(each)
        if before is not None:
            warn_of_lost_holders(before, roster)
        elif roster.previous:
            output.note(
                f"WARNING: the changes are not shown, because you have no version {roster.version - 1} that this roster"
                " follows. Put your own copy beside your key file, as roster.json. Do not take it from the sender."
            )


def _write(signed: bytes, file: Path, out: Path | None) -> None:
    from keyquorum_runtime.disk import atomic

    if out is None:
        atomic.replace_file(file, signed)
    else:
        atomic.write_new(out, signed, mode=0o644)
