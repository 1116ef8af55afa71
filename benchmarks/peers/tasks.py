"""Runs the same tasks with a "3 of 5" cluster and with its peers: a real Vault, age with a post-quantum key, ``cp``.

Both sides run in turns, and each figure is a median. Files that are sealed lie in memory, so that no disk hides the
difference. Large files are sealed and opened with the passphrase, and that time includes unlocking the key file.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

import keyquorum
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import REGION, Layout, create
from tests.support.outside.programs import environment, program
from tests.support.outside.vault import QUIET, ROOT_TOKEN, real_vault

Task = Callable[[], object]
Row = tuple[str, tuple[float, float]]
"""A name, and the seconds of keyquorum and of its peer."""

KEY: Final = "bench"
GIB: Final = 1 << 30


class Shell:
    """Runs programs in one folder, with the cluster's profile and Vault's address."""

    def __init__(self, folder: Path, layout: Layout, vault: str) -> None:
        self.folder = folder
        self.passphrase = {"KEYQUORUM_PASSPHRASE": layout.owner_passphrase.read_text()}
        own = {"KEYQUORUM_PROFILE": str(layout.profile), "XDG_RUNTIME_DIR": str(folder)}
        self._variables = environment(folder, **QUIET, **own, VAULT_ADDR=vault, VAULT_TOKEN=ROOT_TOKEN)

    def task(self, name: str, *arguments: object, **variables: str) -> Callable[[], bytes]:
        command = [program(name), *map(str, arguments)]
        variables = self._variables | variables
        return lambda: subprocess.check_output(command, cwd=self.folder, env=variables, stderr=subprocess.PIPE)


def _seconds(task: Task) -> float:
    began = time.perf_counter()
    task()
    return time.perf_counter() - began


def _in_turns(turns: int, ours: Task, peer: Task, tidy: Task = lambda: None) -> tuple[float, float]:
    samples = []
    for _ in range(turns):
        tidy()
        samples.append((_seconds(ours), _seconds(peer)))
    return median(each[0] for each in samples), median(each[1] for each in samples)


def _fill(path: Path, size: int) -> None:
    block = os.urandom(min(size, 1 << 24))
    with path.open("wb") as file:
        file.writelines([block] * (size // len(block)))
        os.fsync(file.fileno())


def _remove(*paths: Path) -> None:
    for path in paths:
        path.unlink(missing_ok=True)


def _commands(shell: Shell) -> Iterator[Row]:
    version, listing = shell.task("vault", "version"), shell.task("vault", "list", "transit/keys")
    yield "version, to vault version", _in_turns(9, shell.task("keyquorum", "--version"), version)
    yield "--help, to vault version", _in_turns(9, shell.task("keyquorum", "--help"), version)
    yield "key list, to vault list", _in_turns(9, shell.task("keyquorum", "key", "list"), listing)


def _sealing(shell: Shell, memory: Path, **variables: str) -> tuple[Task, Task]:
    about = "--to", "key.kqpub", "--name", "bench", "--classification", "research"
    return (
        shell.task("keyquorum", "seal", memory / "plain", "--out", memory / "ours", *about, **variables),
        shell.task("keyquorum", "data", "decrypt", memory / "ours", memory / "back", **variables),
    )


def _small_files(shell: Shell, memory: Path) -> Iterator[Row]:
    _fill(memory / "plain", 1024)
    (seal, decrypt), listing = _sealing(shell, memory), shell.task("vault", "list", "transit/keys")
    shell.task("keyquorum", "unlock", "--expires", "5m", **shell.passphrase)()
    try:
        yield "seal 1 KiB unlocked, to vault list", _in_turns(9, seal, listing, partial(_remove, memory / "ours"))
        yield "decrypt 1 KiB unlocked, to vault list", _in_turns(9, decrypt, listing, partial(_remove, memory / "back"))
    finally:
        shell.task("keyquorum", "lock")()


def _large_files(shell: Shell, memory: Path) -> Iterator[Row]:
    _fill(memory / "plain", 2 * GIB)
    shell.task("age-keygen", "-pq", "-o", "age.key")()
    (shell.folder / "age.pub").write_bytes(shell.task("age-keygen", "-y", "age.key")())
    seal, decrypt = _sealing(shell, memory, **shell.passphrase)
    encrypt_age = shell.task("age", "-R", "age.pub", "-o", memory / "peer", memory / "plain")
    yield "seal 2 GiB, to age", _in_turns(3, seal, encrypt_age, partial(_remove, memory / "ours", memory / "peer"))
    _remove(memory / "plain")
    decrypt_age = shell.task("age", "-d", "-i", "age.key", "-o", memory / "plain", memory / "peer")
    tidy = partial(_remove, memory / "back", memory / "plain")
    yield "decrypt 2 GiB, to age", _in_turns(3, decrypt, decrypt_age, tidy)
    _remove(*memory.iterdir())


def _job(folder: Path, entrypoint: str, more: str = "") -> Path:
    folder.mkdir()
    (folder / "job.toml").write_text(
        f'entrypoint = {entrypoint}\nclassification = "research"\nregions = ["{REGION}"]\n{more}'
    )
    return folder


def _empty_job(shell: Shell, client: keyquorum.Client) -> Iterator[Row]:
    folder = _job(shell.folder / "empty", '["python", "main.py"]')
    (folder / "main.py").write_text("pass\n")

    def run() -> None:
        client.result(client.submit(folder, key=KEY)).close()

    python = partial(subprocess.check_call, [sys.executable, "-c", "pass"])
    yield "empty job, to python -c pass", _in_turns(9, run, python)


def _transfers(shell: Shell, client: keyquorum.Client, cluster: Cluster) -> Iterator[Row]:
    limits = "[resources]\nmemory_mib = 1536\noutput_mib = 1032\n"
    writer = _job(shell.folder / "writer", '["sh", "run.sh"]', limits)
    (writer / "run.sh").write_text(f'head -c {GIB} /dev/urandom > "$KEYQUORUM_OUTPUT/data"\n')
    finished = client.submit(writer, key=KEY)
    client.wait(finished, timeout="5m")
    cluster.worker.stop()  # the jobs below only wait

    _fill(shell.folder / "data", GIB)
    copy, tidy = shell.task("sh", "-c", "cp --reflink=never data copy && sync copy"), ExitStack()
    tidy.callback(_remove, shell.folder / "copy")

    def fetch() -> None:
        tidy.callback(_remove, shell.folder / "copy")
        tidy.enter_context(client.result(finished))

    with tidy:
        yield "result 1 GiB, to cp and sync", _in_turns(3, fetch, copy, tidy.close)
    client.delete(finished)

    first, again, copies = [], [], []
    for turn in range(3):
        folder = _job(shell.folder / f"large-{turn}", '["true"]', limits)
        _fill(folder / "data", GIB)
        copies.append(_seconds(copy))
        first.append(_seconds(partial(client.submit, folder, key=KEY)))
        again.append(_seconds(partial(client.submit, folder, key=KEY)))
        for job in client.jobs():
            client.delete(job if job.final else client.cancel(job))
        shutil.rmtree(folder)
        _remove(shell.folder / "copy")
    yield "submit 1 GiB, to cp and sync", (median(first), median(copies))
    yield "submit again, to the first time", (median(again), median(first))


def measure(scratch: Path) -> Iterator[Row]:
    layout = create(scratch / "cluster")
    with (
        Cluster(layout) as cluster,
        real_vault(scratch, "app") as vault,
        tempfile.TemporaryDirectory(dir="/dev/shm") as memory,
        keyquorum.connect(layout.profile, passphrase=layout.owner_passphrase.read_text()) as client,
    ):
        shell = Shell(scratch, layout, str(vault.base_url))
        client.key_create(KEY)
        shell.task("keyquorum", "key", "export", KEY, "--out", "key.kqpub", **shell.passphrase)()
        yield from _commands(shell)
        yield from _small_files(shell, Path(memory))
        yield from _empty_job(shell, client)
        yield from _large_files(shell, Path(memory))
        yield from _transfers(shell, client, cluster)
