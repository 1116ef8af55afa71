"""``keyquorum gateway``: serves keys to programs that were written for Vault or Kubernetes."""

from __future__ import annotations

import asyncio
import json
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.ui import output
from keyquorum.cli.ui.signals import stop_event
from keyquorum_runtime.extras import needs_extra
from keyquorum_runtime.terminal.durations import duration, moment

if TYPE_CHECKING:
    from keyquorum.addons.gateway.config import GatewayKeySettings, Options
    from keyquorum.aio import AsyncClient

_CONFIG = Path("gateway.toml")
_LISTEN = "127.0.0.1:8200"
ConfigOption = Annotated[Path, typer.Option("--config", help="The file with the gateway's keys and callers.")]
CallerArgument = Annotated[str, typer.Argument(help="The caller's name. The log shows it for each call.")]


def allow(
    caller: CallerArgument,
    keys: Annotated[list[str], typer.Option("--key", help="A key that the caller may use. Repeatable.")],
    actions: Annotated[
        list[str] | None,
        typer.Option("--action", help="encrypt, decrypt or rewrap. Repeatable. Default: all three."),
    ] = None,
    until: Annotated[
        str | None,
        typer.Option(
            "--expires",
            metavar="TIME",
            help="When the token expires, such as 90d or 2030-01-31T12:00:00Z. Default: never.",
        ),
    ] = None,
    classification: Annotated[
        str | None, typer.Option(help="For a key that is new in the file: the classification of its secrets.")
    ] = None,
    reuse: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION",
            help="For a key that is new in the file: how long the gateway may keep what a quorum released, such as 5m."
            " Default: a quorum decides each call.",
        ),
    ] = None,
    config: ConfigOption = _CONFIG,
    no_check: Annotated[
        bool, typer.Option("--no-check", help="Do not ask the cluster whether it knows the keys and classifications.")
    ] = False,
    profile: output.ProfileOption = None,
) -> None:
    """Let a caller use some keys, and print its token.

    The token is printed only once: the file stores its digest. The file is created if it is missing. A running gateway
    follows the change within two seconds. If you have a profile and its cluster answers, an unknown key or
    classification is refused.
    """
    with needs_extra("gateway", "the gateway"):
        from keyquorum.addons.gateway.callers import add_caller
        from keyquorum.addons.gateway.config import ACTIONS

    ends = None if until is None else moment(until, time.time(), "--expires")
    if ends is not None and ends <= time.time():
        raise typer.BadParameter("this time has passed", param_hint="--expires")
    settings = {name: value for name, value in (("classification", classification), ("reuse", reuse)) if value}
    allowed = list(dict.fromkeys(actions or ACTIONS))

    def check(sections: list[GatewayKeySettings]) -> None:
        if not no_check and not _cluster_confirms(profile, sections):
            output.note("The keys and classifications were not checked, because no cluster could be asked.")

    token = add_caller(config, caller, list(dict.fromkeys(keys)), allowed, ends, settings, check)
    output.note(f"{config}: {caller} may {', '.join(allowed)} with {', '.join(keys)}. Its token is not shown again.")
    output.line(token)


def _cluster_confirms(profile: Path | None, sections: list[GatewayKeySettings]) -> bool:
    if profile is None:
        return False
    from keyquorum.addons.gateway.known_keys import check_keys

    return asyncio.run(check_keys(profile, sections))


def revoke(caller: CallerArgument, config: ConfigOption = _CONFIG) -> None:
    """Revoke a caller's token.

    A running gateway refuses the token within two seconds. If other gateways use their own copy of the file, make the
    same change there.
    """
    with needs_extra("gateway", "the gateway"):
        from keyquorum.addons.gateway.callers import remove_caller

    remove_caller(config, caller)
    output.note(f"{config}: {caller} is removed. It keeps what it has already decrypted.")


def serve(
    config: ConfigOption = _CONFIG,
    listen: Annotated[
        str | None,
        typer.Option(
            help=f"HOST:PORT or unix:PATH for Vault's transit API. Only loopback works without TLS. Default: {_LISTEN},"
            " or none with --kubernetes-socket."
        ),
    ] = None,
    tls_certificate: Annotated[Path | None, typer.Option(help="PEM certificate chain for --listen.")] = None,
    tls_key: Annotated[Path | None, typer.Option(help="PEM key of that certificate.")] = None,
    allow_classical_tls: Annotated[
        bool, typer.Option("--allow-classical-tls", help="Also accept callers without a post-quantum key exchange.")
    ] = False,
    kubernetes_socket: Annotated[Path | None, typer.Option(help="UNIX socket for a Kubernetes API server.")] = None,
    kubernetes_key: Annotated[str | None, typer.Option(help="The key in the file that Kubernetes uses.")] = None,
    metrics_listen: Annotated[
        str | None, typer.Option(help="HOST:PORT for /healthz, /readyz and /metrics, in plain HTTP.")
    ] = None,
    timeout: Annotated[str, typer.Option(metavar="DURATION", help="How long a call may wait for a quorum.")] = "15s",
    check_every: Annotated[
        str, typer.Option(metavar="DURATION", help="How often to ask a quorum for each key's newest epoch.")
    ] = "1m",
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
) -> None:
    """Serve Vault's transit API, or a KMS plugin for Kubernetes, until you press Ctrl-C.

    The gateway acts as the profile's owner, and sees the plaintext. Run it next to the application. It prints one JSON
    line when it is ready, and logs each call to standard error.
    """
    if (tls_certificate is None) != (tls_key is None):
        raise typer.BadParameter("give both --tls-certificate and --tls-key")
    if (kubernetes_socket is None) != (kubernetes_key is None):
        raise typer.BadParameter("give both --kubernetes-socket and --kubernetes-key")
    if not duration(timeout) or not duration(check_every):
        raise typer.BadParameter("--timeout and --check-every must be at least 1s")
    from keyquorum_runtime.system.lifetime import loading, run_service

    with loading(), needs_extra("gateway", "the gateway"):
        from keyquorum.addons.gateway.config import Options
        from keyquorum.aio import connect

    options = Options(
        config=config,
        listen=listen or ("" if kubernetes_socket else _LISTEN),
        tls=(tls_certificate, tls_key) if tls_certificate and tls_key else None,
        allow_classical_tls=allow_classical_tls,
        metrics_listen=metrics_listen or "",
        kubernetes_socket=None if kubernetes_socket is None else kubernetes_socket.absolute(),
        kubernetes_key=kubernetes_key or "",
        timeout=duration(timeout),
        check_every=duration(check_every),
    )
    client = connect(output.needs_profile(profile), passphrase=output.passphrase_source(passphrase_file))
    run_service(_serve(client, options))


async def _serve(client: AsyncClient, options: Options) -> None:
    async with client:
        # A wrong passphrase must end the start, not each call. This takes 64 MiB for a moment, so the rest is loaded
        # afterwards.
        await client._session.unlocked("owner")
        with needs_extra("gateway", "the gateway"):
            from keyquorum.addons.gateway.process import serving
            from keyquorum_runtime.system import logs
            from keyquorum_runtime.system.supervisor import notify_ready

        logs.configure()
        stop = stop_event()
        async with serving(options, client) as addresses:
            output.line(json.dumps({"ready": True, **addresses}))
            notify_ready(f"serving at {', '.join(addresses.values())}")
            await stop.wait()
