"""``start``, ``link`` and ``trust``: the commands of a coordinator that others join with a link."""

from __future__ import annotations

import fcntl
import json
import os
import re
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated, Any

import typer

from keyquorum_coordinator.cli.options import BlocksListen, Directory, Json
from keyquorum_core.errors import MalformedError, Reason, StateError
from keyquorum_core.times import moment
from keyquorum_runtime.system.lifetime import loading, run_service
from keyquorum_runtime.terminal.durations import expires_option
from keyquorum_runtime.terminal.refusals import refusals
from keyquorum_runtime.terminal.wrapping import echo


def run_server(directory: Path, log_level: str, invite: Callable[[], None] = lambda: None) -> None:
    with loading():
        from keyquorum_coordinator.board.hosting import host
        from keyquorum_runtime.system.logs import configure

    # Unlike a custodian, the coordinator doesn't protect its memory against debuggers: it holds no secret keys.
    with refusals():
        configure(log_level)
        run_service(host(directory, invite))


def start(
    directory: Directory,
    cluster: Annotated[str, typer.Option(help="The cluster's name.")],
    address: Annotated[str, typer.Option(help="host:port where others reach this coordinator.")],
    listen: Annotated[str, typer.Option(help="host:port for callers. Default: the port of --address.")] = "",
    board_listen: Annotated[str, typer.Option(help="host:port for the link. Default: port 7444.")] = "",
    ledger_listen: Annotated[str, typer.Option(help="host:port for readers of the ledger. Default: port 7480.")] = "",
    metrics_listen: Annotated[str, typer.Option(help="host:port for Prometheus metrics. Empty: no metrics.")] = "",
    workloads_listen: Annotated[str, typer.Option(help="host:port where workloads log in. Empty: none can.")] = "",
    channels_listen: Annotated[str, typer.Option(help="host:port for the users of services. Empty: none.")] = "",
    database: Annotated[
        str,
        typer.Option(help="postgresql+psycopg://USER@HOST/NAME for jobs and ledger; see PGPASSWORD. Default: SQLite."),
    ] = "",
    store: Annotated[str, typer.Option(help="An object store's URL for ciphertext and ledger. Default: --dir.")] = "",
    update: Annotated[
        bool, typer.Option("--update", help="Take a new --address until the first roster; afterwards, only warn.")
    ] = False,
    no_start: Annotated[bool, typer.Option("--no-start", help="Print the link and exit. Run `serve` later.")] = False,
    blocks_listen: BlocksListen = "",
    is_successor: Annotated[
        bool,
        typer.Option("--replace", help="Replace a lost coordinator. Give its --store too."),
    ] = False,
    anyway: Annotated[bool, typer.Option("--anyway", help="With --replace: go on although the store is lost.")] = False,
) -> None:
    """Set up a coordinator, print the link with which the others join, and serve.

    You can repeat the command. An existing coordinator keeps its keys and its configuration.
    """
    from dataclasses import replace

    from keyquorum_coordinator.board.moving import has_address, move_board
    from keyquorum_coordinator.board.store import create_board
    from keyquorum_coordinator.cli.init import blocks_address, initialise, with_free_port
    from keyquorum_coordinator.cli.store_option import existing_store, require_records
    from keyquorum_coordinator.config import CONFIG_NAME, CoordinatorConfig, load_config
    from keyquorum_coordinator.ledger.restoring.takeover_request import TakeoverRequest, request_takeover
    from keyquorum_coordinator.ledger.signing_key import load_log_key, log_origin
    from keyquorum_core.ledger.log_keys import LogSigner
    from keyquorum_runtime.joining.dialogue import warn_of_listener, warn_of_listeners
    from keyquorum_runtime.joining.member import check_same, listen_for
    from keyquorum_runtime.joining.memory import JoiningStore

    if anyway and not is_successor:
        raise typer.BadParameter("needs --replace", param_hint="--anyway")
    with refusals(), _one_at_a_time(directory):
        if store.startswith("/"):
            store = Path(store).as_uri()
        places = _places(database, store)
        if is_successor and store:
            places = _places(database, existing_store(store))
        if is_successor and not anyway and not (directory / CONFIG_NAME).exists():
            require_records(places.get("store", ""))
        default = listen_for(address)
        api = listen or default
        host = api.rpartition(":")[0]
        board = with_free_port(board_listen or f"{host}:7444", "--board-listen")
        if not (directory / CONFIG_NAME).exists():
            ledger = ledger_listen or f"{host}:7480"
            new = CoordinatorConfig(directory.absolute(), "main", cluster, api, metrics_listen, ledger_listen=ledger)
            if blocks_listen or not store or (is_successor and store.startswith("file:")):
                new = replace(new, blocks_listen=blocks_address(blocks_listen, api))
            new = replace(new, workloads_listen=workloads_listen, channels_listen=channels_listen, **places)
            signer = None
            if is_successor:
                # Custodians take no origin twice, and the store still has the tiles of earlier logs.
                number = 10**8 + secrets.randbelow(8 * 10**8)
                signer = LogSigner.generate(f"{log_origin(cluster)}-{number}")
                new = replace(new, ledger_tiles=f"{new.ledger_tiles}-{number}")
            initialise(new, now=int(time.time()), signer=signer)
            if is_successor:  # the lost coordinator could return, and still has the store
                request_takeover(directory, TakeoverRequest.ORDERED)
        config, memory = load_config(directory), JoiningStore(directory)
        check_same(directory, config.cluster, cluster)
        if is_successor and load_log_key(config.path(config.log_key)).origin == log_origin(cluster):
            raise StateError(
                Reason.EXISTS, f"{directory} was set up without --replace", next_step="Choose a new folder for --dir."
            )
        for name in sorted(places.keys() & {"database", "store"}):  # a new log gets places of its own
            if getattr(config, name) != places[name]:  # neither is shown, because a URL can contain a password
                next_step = f"Repeat the first command, or move the data and then edit {CONFIG_NAME}."
                raise StateError(Reason.EXISTS, f"{directory} was set up with another {name}", next_step=next_step)
        if first := not memory.begun:
            create_board(config, address, board, is_successor=is_successor)
        if update:
            move_board(config, address)
        elif not has_address(memory, address):
            check_same(directory, memory.request.text("address"), address)
        warn_of_listeners(
            directory / CONFIG_NAME,
            config,
            listen=listen,
            ledger_listen=ledger_listen,
            metrics_listen=metrics_listen,
            workloads_listen=workloads_listen,
            channels_listen=channels_listen,
            blocks_listen=blocks_listen,
        )
        if board_listen:
            next_step = f"Run `keyquorum-coordinator link --board-listen {board_listen} --dir {directory}`"
            warn_of_listener("--board-listen", board_listen, memory.get("listen").decode(), next_step)

    def invite() -> None:
        if first or not config.path(config.roster).exists():  # later starts keep links out of a service's log
            link(directory)

    if no_start:
        invite()
    else:
        run_server(directory, "info", invite)


def _places(database: str, store: str) -> dict[str, Any]:
    """The members of coordinator.toml for ``--database`` and ``--store``."""
    for option, url in (("--database", database), ("--store", store)):
        if url and not re.fullmatch(r"[a-z0-9+]+://[!#-\[\]-~]+", url):
            raise MalformedError(Reason.MALFORMED, f"bad {option}", expected="a URL without quotes or spaces")
    places = dict.fromkeys(("database", "ledger_database", "ledger_checkpoint"), database) if database else {}
    if store:
        places |= {"store": f"{store.rstrip('/')}/artifacts", "ledger_tiles": f"{store.rstrip('/')}/ledger"}
    return places


@contextmanager
def _one_at_a_time(directory: Path) -> Iterator[None]:
    """Several coordinators can start on one volume at the same moment. Only the first one creates the keys."""
    parent = directory.absolute().parent
    parent.mkdir(parents=True, exist_ok=True)
    handle = os.open(parent, os.O_RDONLY)
    try:
        with suppress(OSError):  # NFS locks no folders. A second creator then fails, and succeeds at its next start
            fcntl.flock(handle, fcntl.LOCK_EX)
        yield
    finally:
        os.close(handle)


def link(
    directory: Directory,
    days: Annotated[float, expires_option("link", 14, 90)] = 14,
    replace: Annotated[
        bool, typer.Option("--replace", help="Make all earlier links invalid, and remove the waiting requests.")
    ] = False,
    as_json: Json = False,
    address: Annotated[str, typer.Option(help="The new host:port of a coordinator that has moved.")] = "",
    board_listen: Annotated[str, typer.Option(help="A new host:port for the link, from the next start on.")] = "",
) -> None:
    """Print a new link for joining the cluster, and this coordinator's fingerprint phrase."""
    from keyquorum_coordinator.board.moving import move_for_members
    from keyquorum_coordinator.board.store import Board
    from keyquorum_coordinator.config import load_config
    from keyquorum_runtime.joining.dialogue import say, show_phrase

    with refusals(as_json):
        board = Board(load_config(directory))
        if address or board_listen:
            from keyquorum_coordinator.cli.init import with_free_port

            move_for_members(board.config, address, board_listen and with_free_port(board_listen, "--board-listen"))
            say("Each member repeats its `join` command with this link. Keys and fingerprint phrases stay the same.")
        if replace:
            board.withdraw_links()
        end = int(time.time()) + round(days * 86400)
        text = board.link(end).encode()
        if as_json:
            typer.echo(json.dumps({"link": text, "expires_at": end, "words": board.memory.request.words}))
            return
        say(f"Send this link to everyone who joins. It expires on {moment(end)}:")
        echo(text)
        show_phrase(board.memory.request)
        if board.memory.sponsor is None and board.register.roster is None:
            say(f'When the first operator calls you: keyquorum-coordinator trust "THEIR PHRASE" --dir {directory}')


def trust(
    words: Annotated[
        str, typer.Argument(help="The fingerprint phrase that the cluster's first operator reads to you.")
    ],
    directory: Directory,
) -> None:
    """Trust the cluster's first operator. This coordinator will serve the roster that this operator signs."""
    from keyquorum_coordinator.board.store import Board
    from keyquorum_coordinator.config import load_config
    from keyquorum_core.errors import Reason, StateError
    from keyquorum_core.joining.fingerprint_phrase import parse_phrase

    with refusals():
        board = Board(load_config(directory))
        offered = board.offered_rosters()
        shown = board.memory.peek(offered) if offered else board.register
        found = shown.find_sponsor(parse_phrase(words, "the operator"), board.memory.asked_at)
        sponsor = found.request
        if board.is_successor and not found.roster:
            raise StateError(
                Reason.STALE,
                "this fingerprint phrase covers no roster",
                next_step="An operator runs `keyquorum join` with this link, and reads you the fingerprint"
                " phrase that it shows.",
            )
        if board.register.roster is not None and board.memory.sponsor != sponsor:
            raise StateError(Reason.STATE, "this coordinator has a roster already. Only its operators can change it")
        known = {each.digest for each in board.register.history()}
        if known and found.roster and found.roster not in known:
            raise StateError(
                Reason.STATE, "this fingerprint phrase belongs to a roster that this coordinator does not serve"
            )
        board.memory.trust(sponsor, found.roster)
        board.memory.note(unreached=b"")  # its chain is empty, or has that roster
        if offered and not known:
            board.begin_with(found.roster)
        echo(f"This coordinator will serve the roster that {sponsor} signs.")
