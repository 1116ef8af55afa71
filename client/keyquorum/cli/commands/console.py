"""``keyquorum console``: serves the web console on this machine."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.commands.audit import options
from keyquorum.cli.ui import output
from keyquorum.cli.ui.signals import stop_event
from keyquorum_runtime.extras import needs_extra

if TYPE_CHECKING:
    from keyquorum.cluster.files.keyfiles import PassphraseSource


def console(
    port: Annotated[
        int, typer.Option(min=0, max=65535, help="Port on 127.0.0.1. Default: a free one.", show_default=False)
    ] = 0,
    log: options.LogOption = None,
    ca: options.CaOption = None,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
) -> None:
    """Show the cluster, your jobs and your inbox in a browser.

    Prints a link that works once. The browser that opens it can use your keys until you press Ctrl-C.
    """
    asyncio.run(_serve(output.needs_profile(profile), output.passphrase_source(passphrase_file), port, log, ca))


async def _serve(profile: Path, passphrase: PassphraseSource, port: int, log: str | None, ca: Path | None) -> None:
    with needs_extra("console", "the console"):
        from keyquorum.addons.console.app import serving

    async with serving(profile, passphrase, output.line, port=port, log=log, ca=ca):
        await stop_event().wait()
