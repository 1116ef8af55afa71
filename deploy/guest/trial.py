"""A local cluster whose custodians accept only the guest image, on the evidence of an enrolled TPM."""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import keyquorum
from deploy.guest import emulator
from deploy.guest.binding import ALL_ROLES, bind, make_volume
from deploy.guest.toolbox import run
from keyquorum_core.attestation.tpm2.endorsement import root_fingerprint
from keyquorum_core.attestation.tpm2.enrolment import challenge
from keyquorum_core.attestation.tpm2.messages import credential_bytes, parse_answer, parse_candidate
from keyquorum_core.crypto.keywrap import load_keys
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_gpu_worker.config import CONFIG_NAME, load_config
from keyquorum_gpu_worker.evidence.tpm2 import Tpm2
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import CLUSTER, REGION, WORKER, Layout, create, program
from keyquorum_runtime.disk.atomic import replace_file

_TPM = f'[tpm2]\nak_handle = "0x81010100"\npcrs = [0, 2, 4, 9]\nevent_log = "{Tpm2.EVENT_LOG}"\n'


class Trial:
    """The steps of the operator and of the host. ``image`` is bound to this cluster; ``tpm`` is its machine's TPM.

    With ``cloud``, the machine is a worker that boots the UEFI disk, uses DHCP, and needs a scratch disk."""

    def __init__(self, layout: Layout, client: keyquorum.Client, built: Path, *, cloud: bool = False) -> None:
        self.layout, self.client, self._cloud = layout, client, cloud
        self.image, self.tpm = layout.root / "image", layout.root / "tpm"
        config = layout.worker / CONFIG_NAME
        config.write_text(config.read_text().partition("[development]")[0] + _TPM)
        bind(built, layout.worker, self.image, scratch_disk=cloud, roles=["worker"] if cloud else ALL_ROLES)
        self._maker = emulator.manufacture_tpm(self.tpm, layout.root / "maker")
        self.operator = load_keys(
            (layout.root / "ops.key.json").read_bytes(), layout.owner_passphrase.read_text()
        ).identity
        self._version = 1

    def volume(self, **members: str | bool) -> bytes:
        address = "" if self._cloud else emulator.ADDRESS
        return make_volume(self.layout.worker, address=address, coordinator=emulator.COORDINATOR, **members)

    def boot(
        self, volume: bytes = b"", *, image: Path | None = None, tpm: Path | None = None, options: Sequence[str] = ()
    ) -> contextlib.AbstractContextManager[emulator.Machine]:
        coordinator = load_config(self.layout.worker).coordinator
        volume = volume or self.volume()
        return emulator.boot(image or self.image, volume, tpm or self.tpm, coordinator, options, uefi=self._cloud)

    def enrol(self, machine: emulator.Machine) -> dict[str, str]:
        """Enrol the TPM of a machine whose volume asks for it, and sign the inventory. Returns what it quoted."""
        firmware = machine.expect("tpm_firmware")
        candidate = parse_candidate(json.dumps(machine.expect("tpm2-candidate")).encode())
        roots = {root_fingerprint(self._maker[1])}
        credential, pending = challenge(candidate, pinned_roots=roots, known=self._maker, now=int(time.time()))
        machine.type(credential_bytes(credential))
        key = pending.confirm(parse_answer(json.dumps(machine.expect("tpm2-answer")).encode()), now=int(time.time()))
        entry = {"name": WORKER, "region": REGION, "provider": "this-machine", "model": "qemu", "owner": "you"}
        self._sign("inventory", {"machines": [{**entry, "hardware": {"tpm2": [key.ak_fingerprint]}}]})
        return firmware

    def accept_image(self, quoted: Mapping[str, str]) -> dict[str, str]:
        """Compute the reference values from the image's files, and sign them. Returns the PCRs.

        Of ``quoted``, only the TPM's firmware version and PCR 0 are used."""
        tpm_firmware, pcr0 = quoted["tpm_firmware"], quoted["pcr0"]
        how = ["disk"] if self._cloud else ["tpm", f"--ovmf={self.image}/OVMF.fd"]
        values = self.layout.root / "reference-values.json"
        pcrs = run(
            *(*program("keyquorum"), "attest", "measure", *how, "--json"),
            *(f"--image={self.image}", f"--tpm-firmware={tpm_firmware}", f"--pcr0={pcr0}", f"--into={values}"),
        )
        self._sign("reference-values", json.loads(values.read_text()))
        return dict(json.loads(pcrs))

    def submit(self, folder: Path, key: str) -> str:
        return self.client.submit(folder, key=key, regions=[REGION], evidence=["tpm2"]).id

    def refusals(self) -> dict[str, dict[str, Any]]:
        """The last refused release in each custodian's own log."""
        return {
            name: json.loads(line)
            for name, _ in self.layout.custodians
            for line in (self.layout.logs / f"{name}.log").read_text().splitlines()
            if "release refused" in line
        }

    def _sign(self, kind: str, body: dict[str, Any]) -> None:
        self._version += 1
        now = int(time.time())
        cluster_id = self.client.profile.roster.cluster_id
        made = Bulletin(CLUSTER, kind, self._version, now, now + 86400, body, cluster_id=cluster_id)
        signed = sign_bulletin(made, [self.operator])
        for name, _ in self.layout.custodians:
            replace_file(self.layout.custodian(name) / "bulletins" / f"{kind}.json", signed)


@contextlib.contextmanager
def trial(root: Path, built: Path, wait: Callable[[], None] = lambda: None, *, cloud: bool = False) -> Iterator[Trial]:
    """Run custodians and a coordinator in the empty folder ``root``.

    ``built`` has the output of ``make guest`` when ``wait`` returns."""
    layout = create(root)
    cluster = Cluster(layout)
    cluster.start([*cluster.custodians.values(), cluster.coordinator])
    try:
        with keyquorum.connect(layout.profile, passphrase=layout.owner_passphrase.read_text()) as client:
            wait()
            yield Trial(layout, client, built, cloud=cloud)
    finally:
        cluster.stop()


def change_one_byte(image: Path) -> None:
    """Let the guest show the addresses of its kernel."""
    initrd = image / "initrd"
    initrd.write_bytes(initrd.read_bytes().replace(b"kernel.kptr_restrict=2", b"kernel.kptr_restrict=0", 1))
