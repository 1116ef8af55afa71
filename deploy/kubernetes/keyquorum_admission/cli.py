"""The ``keyquorum-admission`` command. Its commands import what they need when they run, so that ``--help`` is fast."""

from __future__ import annotations

import json
import sys
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from typer.core import TyperCommand

from keyquorum_admission import __version__

if TYPE_CHECKING:
    from keyquorum_admission.manifests import ManifestVerdict
    from keyquorum_core.errors import KeyquorumError

app = typer.Typer(
    help="Kubernetes admission webhook. It refuses pods that must attest but would not run confidentially.",
    no_args_is_help=True,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)

Config = Annotated[Path, typer.Option("--config", help="The configuration, admission.toml.", dir_okay=False)]
AsJson = Annotated[bool, typer.Option("--json", help="Print JSON, for scripts.")]


class _Command(TyperCommand):
    """Warns of a repeated option as the other programs do, whose runtime this one does not import."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        order: list[Any] = self.make_parser(ctx).parse_args(list(args))[2]
        for option, count in Counter(order).items():
            if count > 1 and not (option.is_flag or option.multiple or ctx.resilient_parsing):
                warning = f"{option.opts[0]} takes one value, but was given {count} times. Only the last counts."
                print(f"warning: {warning}", file=sys.stderr)
        return super().parse_args(ctx, args)


def _print_json(value: object) -> None:
    print(json.dumps(value), flush=True)


def _refuse(error: KeyquorumError, as_json: bool) -> int:
    if as_json:
        _print_json({"error": error.as_dict()})
    else:
        print(error.for_people(), file=sys.stderr)
    return 1


def _show_version(asked: bool) -> None:
    if asked:
        print(f"keyquorum-admission {__version__}")
        raise typer.Exit


@app.callback()
def options(
    version: Annotated[
        bool, typer.Option("--version", help="Print the version.", callback=_show_version, is_eager=True)
    ] = False,
) -> None:
    """The options before a command. Their callbacks do the work."""


@app.command(cls=_Command)
def serve(
    config: Config,
    level: Annotated[
        str, typer.Option("--log-level", help="Lowest level to log: debug, info, warning or error.")
    ] = "info",
    as_json: AsJson = False,
) -> None:
    """Run the webhook over HTTPS until it gets SIGTERM.

    Requests that have already arrived are still answered.
    """
    if level not in ("debug", "info", "warning", "error"):
        raise typer.BadParameter("use debug, info, warning or error", param_hint="--log-level")
    import asyncio

    from keyquorum_admission import logs, server
    from keyquorum_admission.config import load_config
    from keyquorum_core.errors import KeyquorumError

    def ready(url: str) -> None:
        if as_json:
            _print_json({"url": url})
        else:
            print(f"serving {url}", flush=True)

    logs.configure(level)
    try:
        listen, settings = load_config(config)
        asyncio.run(server.serve(listen, settings, ready))
    except KeyquorumError as error:
        raise typer.Exit(_refuse(error, as_json)) from None


@app.command(cls=_Command)
def check(
    files: Annotated[list[Path], typer.Argument(help="Manifest files (YAML or JSON).", dir_okay=False)],
    config: Config,
    namespace_requires: Annotated[
        bool,
        typer.Option("--namespace-requires", help="Check as in a namespace whose label requires attestation."),
    ] = False,
    show: Annotated[
        bool, typer.Option("--show", help="Also print each object with the changes that the webhook makes.")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Check manifests before you send them to a cluster.

    Applies the webhook's changes, then its rules. Exit status 1 if an object is refused.
    """
    from keyquorum_admission.config import load_config, read_file
    from keyquorum_admission.manifests import MAX_MANIFEST, judge_manifest, read_manifests
    from keyquorum_core.errors import KeyquorumError

    found: list[tuple[Path, ManifestVerdict]] = []
    try:
        _, settings = load_config(config)
        for path in files:
            documents = read_manifests(read_file(path, str(path), MAX_MANIFEST), str(path))
            found += [(path, judge_manifest(settings, document, namespace_requires)) for document in documents]
    except KeyquorumError as error:
        raise typer.Exit(_refuse(error, as_json)) from None
    refused = any(each.outcome == "refused" for _, each in found)
    if as_json:
        _print_json({"refused": refused, "objects": [_shown(path, each, show) for path, each in found]})
    else:
        for path, each in found:
            _print(path, each, show)
    raise typer.Exit(int(refused))


def _shown(path: Path, verdict: ManifestVerdict, show: bool) -> dict[str, Any]:
    completed = {"completed": verdict.completed} if show and verdict.completed is not None else {}
    return {"file": str(path), **verdict.as_dict(), **completed}


def _print(path: Path, verdict: ManifestVerdict, show: bool) -> None:
    from keyquorum_core.errors import printable

    print(printable(f"{verdict.outcome:<12}  {verdict.kind or 'object'} {verdict.name}  {path}"))
    for finding in verdict.findings:
        print(printable(f"    {finding}"))
    if show and verdict.completed is not None:
        import yaml

        print("---\n" + yaml.safe_dump(verdict.completed, sort_keys=False), end="")


def main() -> None:
    app()


if __name__ == "__main__":
    main()
