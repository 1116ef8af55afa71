"""``keyquorum service``: long-running services that get secrets and data from an agent."""

from __future__ import annotations

import hashlib
from contextlib import nullcontext
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.commands.jobs.dry_run import DryRunOption, own_keys_of, show_service
from keyquorum.cli.commands.services.connect import AllowDevelopmentOption, forward, open_port
from keyquorum.cli.ui import output, shorthand
from keyquorum.cli.ui.bars import bars
from keyquorum_runtime.disk.outputs import replace_output
from keyquorum_runtime.terminal.durations import duration_option

if TYPE_CHECKING:
    from keyquorum.services.record import ServiceRecord
    from keyquorum.sync import Client


Service = Annotated[str, typer.Argument(metavar="SERVICE", help="The service's name or id.")]


def _named(client: Client, given: str) -> str:
    """A service's name is never read as the beginning of an id."""

    def ids() -> list[str]:
        services = client.services()
        return [] if any(service.name == given for service in services) else [service.id for service in services]

    return shorthand.full_id(given, ids)


def _show(service: ServiceRecord) -> None:
    limit = "" if service.replicas is None else f" of at most {service.replicas}"
    output.line(f"{service.id}  {service.state}  {service.name}")
    output.line(f"  until    {output.when(service.not_after)}")
    started = [agent for agent in service.running if agent not in service.starting]
    output.line(f"  running  {len(started)}{limit}  {', '.join(started[:8])}".rstrip())
    if service.starting:
        output.line(f"  starting {len(service.starting)}  {', '.join(service.starting[:8])}")
    if service.problem:
        output.line(f"  refused  {service.problem}")
    if service.stopped:
        output.line(f"  stopped  {output.when(service.stopped_at)}  {service.stopped}")
    if service.warning:
        output.line(f"  warning  {service.warning}")


def create(
    folder: Annotated[Path, typer.Argument(metavar="DIR", help="The folder with service.toml.")],
    until: Annotated[
        str,
        typer.Option(
            "--expires",
            metavar="TIME",
            help="When the service expires: an ISO 8601 time, or a duration from now, such as 10d.",
        ),
    ],
    key: shorthand.DefaultKeyOption = None,
    replicas: Annotated[int | None, typer.Option(help="The most agents that may run it. Default: no limit.")] = None,
    listen: Annotated[
        str | None,
        typer.Option(metavar="HOST:PORT", help="Then wait for an agent, and forward this port, as `connect` does."),
    ] = None,
    allow_development: AllowDevelopmentOption = False,
    dry_run: DryRunOption = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Sign a service, and print its id.

    With --listen, Ctrl-C closes only the local port. The service runs until it expires or you revoke it.
    """
    from keyquorum.services.folder import has_port
    from keyquorum.services.public_file import PublicFile

    if dry_run:
        show_service(folder, own_keys_of(profile), as_json=as_json)
        return
    if listen is not None and not has_port(folder):
        raise typer.BadParameter("service.toml has no `port`", param_hint="--listen")
    with (
        nullcontext() if listen is None else open_port(listen) as listener,
        output.client_of(profile, passphrase_file) as client,
    ):
        key = shorthand.key_or_default(client, key)
        with bars() as report:
            made = client.service_create(folder, key=key, until=until, replicas=replicas, progress=report)
        output.emit(made.as_dict()) if as_json else output.line(made.id)
        for each in client.services():
            if (each.name, each.state) == (made.name, "active") and each.id != made.id:
                output.note(
                    f"an earlier {each.name} is still in force; revoke it with: keyquorum service revoke {each.id}"
                )
        if listener is not None:
            public = PublicFile.parse(client.service_export(made.id, updates=True).strip())
            client.close()  # forwarding needs none of the owner's keys
            output.note(f"waiting for an agent to run {made.name}")
            forward(public, listener, allow_development=allow_development, as_json=as_json, is_new=True)


def update(
    folder: Annotated[Path, typer.Argument(metavar="DIR", help="The folder with service.toml.")],
    key: Annotated[str | None, typer.Option(help="Move the service to another key. Default: no change.")] = None,
    until: Annotated[
        str | None,
        typer.Option(
            "--expires",
            metavar="TIME",
            help="A new expiry: an ISO 8601 time, or a duration from now. Default: unchanged.",
        ),
    ] = None,
    revoke_now: Annotated[
        bool,
        typer.Option("--revoke-now", help="Revoke the earlier versions at once, without a trial. Use it after a leak."),
    ] = False,
    min_ready: Annotated[
        float | None, duration_option(help="How long the new version must run after its start. Default: 10s.")
    ] = None,
    timeout: Annotated[
        float | None, duration_option(help="How long the new version may take to start. Default: 30m.")
    ] = None,
    dry_run: DryRunOption = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Replace a service's code, secrets, data or expiry.

    One running agent tries the new version. When it has started, the earlier versions are revoked, and the other agents
    switch. Otherwise the command fails, and the earlier version keeps running. The new version is encrypted under the
    key's newest epoch.
    """
    from keyquorum.cli.ui.signals import ending_as_interrupt

    if dry_run:
        show_service(folder, own_keys_of(profile), as_json=as_json)
        return
    limits = {name: value for name, value in (("min_ready", min_ready), ("timeout", timeout)) if value is not None}
    with output.client_of(profile, passphrase_file) as client, bars() as report, ending_as_interrupt():
        made = client.service_update(folder, key=key, until=until, revoke_now=revoke_now, progress=report, **limits)
    output.emit(made.as_dict()) if as_json else _show(made)


def list_services(
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """List your services, and the agents that run them."""
    with output.client_of(profile, passphrase_file) as client:
        found = client.services()
    if as_json:
        output.emit({"services": [each.as_dict() for each in found]})
        return
    seen = set()
    for each in found:
        if each.state != "revoked" or each.running or each.name not in seen:  # only --json has all earlier versions
            _show(each)
        seen.add(each.name)
    if not found:
        output.line("no services")


def logs(
    service: Service,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep printing new output.")] = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Print the decrypted end of a service's output, also after a crash.

    A name means the newest active version. For an update that has failed, give its id. Control characters are replaced
    with U+FFFD.
    """
    from keyquorum.cli.commands.jobs.job import print_log

    with output.client_of(profile, passphrase_file) as client:
        parts = client.service_logs(_named(client, service), follow=follow)
        if as_json:
            output.emit({"service": service, "log": b"".join(parts).decode("utf-8", "replace")})
        elif (first := next(parts, None)) is None:
            output.note("No agent has sent output of this version. `keyquorum service list` shows its agents.")
        else:
            print_log(chain([first], parts))


def scale(
    service: Service,
    replicas: Annotated[int, typer.Argument(metavar="N", help="The most agents that may run it. 0 pauses it.")],
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Limit how many agents run a service.

    This starts no machines. Agents above the limit stop within seconds.
    """
    with output.client_of(profile, passphrase_file) as client:
        found = client.service_scale(_named(client, service), replicas)
    output.emit(found.as_dict()) if as_json else _show(found)


def revoke(
    service: Service,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Revoke a service at every custodian.

    If you give a name, all services with that name are revoked. Agents normally stop within seconds, and at the latest
    when their lease expires.
    """
    with output.client_of(profile, passphrase_file) as client:
        found = client.service_revoke(_named(client, service))
    if as_json:
        output.emit({"services": [each.as_dict() for each in found]})
        return
    for each in found:
        output.line(f"{each.id}  revoked at every custodian")


def export(
    service: Service,
    out: Annotated[Path, typer.Option(metavar="FILE", help="The public file to write.")],
    updates: Annotated[
        bool, typer.Option("--updates", help="Users also accept each later version that you sign.")
    ] = False,
    address: Annotated[
        str | None,
        typer.Option(metavar="HOST:PORT", help="Where users reach `channels_listen`. Default: at your profile's host."),
    ] = None,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Write the public file that users need to connect to a service.

    The file contains no secret, but send it through a channel where no one can alter it.
    """
    with output.client_of(profile, passphrase_file) as client:
        data = client.service_export(_named(client, service), updates=updates, address=address)
    replace_output(out, data)
    digest = hashlib.sha256(data).hexdigest()
    if as_json:
        output.emit({"file": str(out), "sha256": digest})
        return
    output.line(f"wrote {out}: service {service}, {'with its updates' if updates else 'only this version'}")
    output.line(f"sha256  {digest}")
