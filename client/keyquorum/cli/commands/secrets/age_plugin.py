"""The program ``age-plugin-keyquorum``, which age and SOPS start (docs/guides/owner/age.md)."""

from __future__ import annotations

import os
import sys
import time
from functools import partial
from pathlib import Path

from keyquorum.secrets.age.plugin import AgeConversation, unwrap, wrap
from keyquorum.secrets.age.stanza import Stanza
from keyquorum_core.errors import KeyquorumError


def _open(age: AgeConversation, profile: str, stanza: Stanza) -> bytes | None:
    from keyquorum.cli.ui import output
    from keyquorum.cluster.files.keyfiles import Prompt
    from keyquorum.sync import connect

    output.take_process()
    output.passphrase_source(None)  # also protects this process's memory

    def passphrase(key_file: Path) -> str:
        return os.environ.get(output.PASSPHRASE) or age.secret(f"Passphrase for {key_file.name}:")

    with connect(profile or None, passphrase=Prompt(passphrase)) as client:
        return client.age_file_key(stanza.arguments, stanza.body)


def main() -> None:
    """The entry point of the console script."""
    age = AgeConversation(sys.stdin.buffer, sys.stdout.buffer)
    try:
        match sys.argv[1:]:
            case ["--age-plugin=recipient-v1"]:
                wrap(age, int(time.time()))
            case ["--age-plugin=identity-v1"]:
                unwrap(age, partial(_open, age))
            case given:
                print("age starts this program. To begin, run: keyquorum age --help", file=sys.stderr)
                sys.exit(0 if given in (["--help"], ["-h"]) else 2)
        age.send("done")
    except KeyquorumError as error:
        sys.exit(error.for_people())
    except (BrokenPipeError, KeyboardInterrupt):  # age ends the plugin when it has what it needs
        os._exit(1)
