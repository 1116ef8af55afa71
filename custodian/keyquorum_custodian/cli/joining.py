"""``join`` and ``review``: a custodian that gets its documents from the coordinator's board."""

from __future__ import annotations

import json
import sys
import time
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from keyquorum_core.errors import Reason, StateError, UnavailableError, printable
from keyquorum_custodian.cli.options import Directory, Json, PassphraseFile, passphrase_from
from keyquorum_custodian.cli.sealing import Module, TokenLabel
from keyquorum_runtime.terminal.folding import folded
from keyquorum_runtime.terminal.refusals import refusals
from keyquorum_runtime.terminal.wrapping import echo

if TYPE_CHECKING:
    from keyquorum_custodian.trust.delivery import DocumentDelivery

_ACCEPT = "automatic: use every document that enough operators signed. review: only after your `review`."


def join(
    link: Annotated[str, typer.Argument(help="The link from the coordinator's admin.")],
    directory: Directory,
    custodian_id: Annotated[str, typer.Option("--id", help="The custodian's name, for example ch-1.")],
    jurisdiction: Annotated[str, typer.Option(help="Country whose law applies to this custodian, for example CH.")],
    address: Annotated[
        str,
        typer.Option(
            help="host:port where the coordinator reaches this custodian. none: open no port, and connect to the"
            " coordinator instead."
        ),
    ],
    accept: Annotated[Literal["automatic", "review"], typer.Option(help=_ACCEPT)],
    words: Annotated[
        str, typer.Option(help="The fingerprint phrase that an operator read to you. Default: a prompt.")
    ] = "",
    listen: Annotated[str, typer.Option(help="host:port to listen on. Default: the port of --address.")] = "",
    metrics_listen: Annotated[str, typer.Option(help="host:port to serve Prometheus metrics on. Default: none.")] = "",
    admin_listen: Annotated[str, typer.Option(help="host:port for this custodian's admin. Default: loopback.")] = "",
    passphrase_file: PassphraseFile = None,
    sealing: Annotated[
        Literal["passphrase", "pkcs11", "pkcs11-seeds"],
        typer.Option(
            "--lock",
            help="How a new keystore is unlocked. With a hardware module, the passphrase is its PIN.",
        ),
    ] = "passphrase",
    token: TokenLabel = "",
    module: Module = "",
    update: Annotated[
        bool,
        typer.Option(
            "--update",
            help="Give an existing custodian --accept, --admin-listen, --module and, until it has joined, --address.",
        ),
    ] = False,
    no_start: Annotated[bool, typer.Option("--no-start", help="Exit after the approval. Run `serve` later.")] = False,
) -> None:
    """Create a custodian, ask the operators to admit it, wait for that, and serve.

    You can repeat the command: an existing custodian keeps its keys and its
    configuration. For officers' shares, run `init` first.

    With the link of a coordinator that replaces a lost one, it moves the
    custodian there. A running custodian keeps running.
    """
    from keyquorum_core.operators.enrolment import open_card
    from keyquorum_core.operators.roster_entries import NO_ADDRESS
    from keyquorum_custodian.cli import unattended
    from keyquorum_custodian.config import CONFIG_NAME, CustodianConfig, check_module, load_config
    from keyquorum_custodian.enrolment import CARD, initialise
    from keyquorum_custodian.keystore.locked import peek_scheme
    from keyquorum_custodian.keystore.sealing.record import SealingScheme
    from keyquorum_custodian.server.launch import become
    from keyquorum_custodian.server.waiting import reachable
    from keyquorum_custodian.trust.delivery import DocumentDelivery
    from keyquorum_runtime.disk.files import read_bytes
    from keyquorum_runtime.joining.dialogue import introduce, say, wait_for_admission, warn_of_listeners, warn_of_phrase
    from keyquorum_runtime.joining.install import content_of
    from keyquorum_runtime.joining.member import check_same, listen_for, make_request, open_link
    from keyquorum_runtime.joining.moving import coordinator_address, look_for_move
    from keyquorum_runtime.joining.successor import find_successor
    from keyquorum_runtime.system.process import harden

    with refusals():
        harden()
        if successor := find_successor(link, directory):
            from keyquorum_custodian.cli.successor import move_to

            check_same(directory, load_config(directory).id, custodian_id)
            if move_to(successor, directory, review):
                return
        default = "" if address == NO_ADDRESS else listen_for(address) if update or not listen else listen
        found, secret = open_link(link, directory, "custodian", custodian_id), None
        if not (directory / CONFIG_NAME).exists():
            listeners = listen or default, admin_listen or "127.0.0.1:0", metrics_listen
            new = CustodianConfig(
                directory.absolute(),
                custodian_id,
                jurisdiction,
                found.cluster,
                *listeners,
                pkcs11_module=check_module(module),
            )
            secret = passphrase_from(passphrase_file, confirm=True)
            wrapping = secret if sealing == "passphrase" else unattended.token_wrapping(new, sealing, token, secret)
            initialise(new, wrapping, now=int(time.time()), address=address)
        elif update:
            unattended.set_members(
                directory, admin_listen=admin_listen or None, pkcs11_module=check_module(module) or None
            )
            before, wanted = load_config(directory), address
            address = unattended.move(before, wanted, lambda: passphrase_from(passphrase_file))
            if not unattended.present_address(before) and address == wanted and bool(before.listen) != bool(default):
                unattended.set_members(directory, listen=listen or default)
        config, card = load_config(directory), read_bytes(directory / CARD, "the enrolment card")
        entry = open_card(card, cluster=found.cluster).custodian
        moved = address == unattended.present_address(config)
        there = f"{entry.id} in {entry.jurisdiction} at {address if moved else entry.shown_address}"
        check_same(directory, there, f"{custodian_id} in {jurisdiction} at {address}")
        warn_of_listeners(
            directory / CONFIG_NAME, config, listen=listen, metrics_listen=metrics_listen, admin_listen=admin_listen
        )
        if secret is None and not no_start and peek_scheme(config.keystore) is not SealingScheme.SLIP39:
            secret = passphrase_from(passphrase_file)
        make_request(directory, found, "custodian", custodian_id, {"card": card})
        delivery = DocumentDelivery(config)
        joined = delivery.member.memory.get("joined")
        if update or not joined:
            delivery.choose(accept)
        if joined:
            warn_of_phrase(delivery.member.memory, words)
        else:
            with reachable(config):
                introduce(delivery.member, words, content_of(config.path(config.roster)))
                wait_for_admission(delivery.member, lambda: _install(delivery))
        if config.connect_to:
            look_for_move(directory, directory / CONFIG_NAME, "connect_to", listed=True)
        elif unattended.present_address(config) == NO_ADDRESS:
            delivery.member.look()
            coordinator = coordinator_address(delivery.register(), delivery.member.board.moved_to)
            delivery.member.memory.note(joined_at_address=delivery.member.board.moved_to.encode())
            unattended.set_members(directory, connect_to=[coordinator])
        say(f"Custodian {custodian_id} has joined. Accepts documents: {delivery.member.memory.get('accept').decode()}.")
        if not no_start:
            become(directory, secret, "info")


def _install(delivery: DocumentDelivery) -> str:
    from keyquorum_runtime.joining.install import lacking

    member = delivery.member
    if text := lacking(delivery.register(), member.request):
        return text
    if delivery.waiting():
        return f"your review. In another terminal, run `keyquorum-custodian review --dir {member.folder}`"
    delivery.install()
    member.memory.note_joined()
    return ""


def review(
    directory: Directory,
    digests: Annotated[
        list[str] | None,
        typer.Argument(metavar="[DIGEST]...", help="Accept these documents without a prompt."),
    ] = None,
    accept: Annotated[Literal["automatic", "review"] | None, typer.Option(help=f"Change the mode. {_ACCEPT}")] = None,
    as_json: Json = False,
) -> None:
    """Show the signed documents that wait for you, and accept them.

    The running custodian uses an accepted document within seconds.
    """
    from keyquorum_custodian.config import load_config
    from keyquorum_custodian.trust.delivery import DocumentDelivery
    from keyquorum_custodian.trust.review import DocumentReview
    from keyquorum_runtime.joining.memory import JoiningStore

    with refusals(as_json):
        config = load_config(directory)
        delivery = DocumentDelivery(config) if JoiningStore(directory).begun else DocumentReview(config)
        if accept:
            delivery.choose(accept)
        try:
            if isinstance(delivery, DocumentDelivery):
                delivery.member.look()
        except UnavailableError as error:
            echo(printable(f"WARNING: there may be newer documents: {error.message}"), err=True)
        waiting, listed = delivery.waiting(), []
        for unknown in set(digests or ()) - {document.digest for document, _ in waiting}:
            raise StateError(
                Reason.NOT_FOUND,
                "no waiting document has this digest",
                actual=unknown[:80],
                next_step="A newer version may have replaced it. Run `review` without a digest.",
            )
        for document, changes in waiting:
            if not as_json:
                rows = [folded(each, sys.stdout) for each in changes]
                echo("\n".join([f"\n{document.title}  {document.digest}", *rows]))
            ask = not digests and not as_json and sys.stdin.isatty()
            accepted = document.digest in (digests or ()) or (ask and typer.confirm("Accept it?", err=True))
            if accepted:
                delivery.approve(document)
            listed.append(
                {"title": document.title, "digest": document.digest, "changes": changes, "accepted": accepted}
            )
        left = sum(not each["accepted"] for each in listed)
        typer.echo(json.dumps({"documents": listed}) if as_json else f"Documents that still wait for you: {left}")
