"""``make guest-demo``: the image gets a key and runs a job. With one byte changed, it gets none."""

from __future__ import annotations

import json
import shutil
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from deploy.guest.trial import Trial, change_one_byte, trial
from keyquorum_core.errors import Reason, StateError
from keyquorum_local.demo import KEY, example


def demonstrate(build: Callable[[], None], built: Path, step: Callable[[str], None]) -> None:
    """``build`` writes the image to ``built``. Raises :class:`KeyquorumError` if a step does not end as it should."""
    step("starting five custodians and a coordinator")
    with (
        ThreadPoolExecutor(1) as builder,
        tempfile.TemporaryDirectory(prefix="keyquorum-") as folder,
        trial(Path(folder), built, builder.submit(build).result) as cluster,
    ):
        _genuine(cluster, step)
        _changed(cluster, step)


def _genuine(cluster: Trial, step: Callable[[str], None]) -> None:
    step("booting the image under QEMU, with the operator's public key in its measured part")
    cluster.client.key_create(KEY)
    started = time.monotonic()
    with cluster.boot(cluster.volume(enrol=True)) as machine:
        modules = machine.expect("kernel modules")
        step(f"the kernel loaded {modules['loaded']}")
        step(f"this machine has no hardware for {modules['without_hardware']}")
        firmware = cluster.enrol(machine)
        step("the operator enrolled the machine's TPM, and signs these values, computed from the image's files:")
        for name, value in cluster.accept_image(firmware).items():
            step(f"  {name} {value}")
        job = cluster.submit(_short_example(cluster.layout.root), KEY)
        custodians = ", ".join(machine.expect("key combined")["custodians"])
        step(f"{custodians} accepted the quote: the guest has the key, {time.monotonic() - started:.0f} s after boot")
        machine.expect("job done")
    with cluster.client.result(job) as result:
        if "result.json" not in result.files:
            raise StateError(Reason.STATE, "the job failed", actual=result.log.decode(errors="replace")[-1000:])
        step(f"the result is verified and decrypted:\n{result.log.decode().rstrip()}")


def _short_example(parent: Path) -> Path:
    """A copy of h2_vqe with a single descent. All of them would take minutes under emulation."""
    shutil.copytree(example(), parent / "h2_vqe")
    params = parent / "h2_vqe" / "params.json"
    params.write_text(json.dumps(json.loads(params.read_text()) | {"descents": 1, "seconds": 0}))
    return params.parent


def _changed(cluster: Trial, step: Callable[[str], None]) -> None:
    step("changing one byte of the image, and booting it on the same machine")
    change_one_byte(cluster.image)
    with cluster.boot() as machine:
        cluster.submit(example(), KEY)
        for event in ("kernel modules", "job claimed", "job done"):  # on a busy machine, each takes minutes
            machine.expect(event)
    refusals = cluster.refusals()
    for name, _ in cluster.layout.custodians:
        if refusals.get(name, {}).get("reason") != Reason.MEASUREMENT:
            raise StateError(Reason.STATE, f"{name} did not refuse the measurement of the changed image")
        step(f"  {name} refused: {refusals[name]['message']}")
