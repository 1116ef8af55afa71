"""`keyquorum collateral` with real processes. The vendor revokes the worker, so this test has its own cluster."""

import json
import subprocess

import pytest

from keyquorum.admin.proposals.custodians import newest_changes
from keyquorum.cli import run
from keyquorum.cluster.files.keyfiles import create_keys
from keyquorum_core.attestation.development import DevelopmentChip, DevelopmentVendor
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import CLUSTER, CUSTODIANS, WORKER, program
from tests.support import forked
from tests.support.cluster import KEY, Running, eventually, lay_out
from tests.support.vendor import development_vendor
from tests.support.vendors.vendor_services import vendor_services

pytestmark = pytest.mark.slow


def test_collateral_reaches_workers_and_custodians(tmp_path, monkeypatch, capfd, job):
    vendor, folder = development_vendor(), tmp_path / "collateral"
    monkeypatch.setattr(DevelopmentVendor, "create", lambda now: vendor)
    layout = lay_out(tmp_path / "local")
    chip = DevelopmentChip.from_files({each.name: each.read_bytes() for each in layout.worker.glob("platform/*")})
    create_keys(layout.root / "fetcher", "ops", "operator", layout.owner_passphrase.read_text())  # not in the roster
    profile = layout.root / "fetcher.toml"
    profile.write_text(layout.profile.read_text().replace("ops.key.json", "fetcher/ops.key.json"))
    monkeypatch.setenv("KEYQUORUM_PROFILE", str(profile))
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", layout.owner_passphrase.read_text())

    def command(*words):
        capfd.readouterr()
        status, said = run([*map(str, words), "--json"]), capfd.readouterr().out
        assert status == 0, said
        return json.loads(said)

    def findings():
        return " ".join(each["text"] for each in command("cluster", "status")["findings"])

    def everywhere():
        kept = [layout.custodian(name) / "bulletins/collateral.json" for name, *_ in CUSTODIANS]
        newest = (folder / "bundles/custodians.json").read_bytes()
        return newest if all(each.exists() and each.read_bytes() == newest for each in kept) else b""

    command("bulletin", "create", "collateral-signer", layout.root / "fetcher/ops.pub.json", "--cluster", CLUSTER,
            "--version", 1, "--operator-key", layout.root / "ops.key.json", "--out", tmp_path / "signer")  # fmt: skip
    with (
        vendor_services(monkeypatch) as services,
        Cluster(layout, spawn=forked.Popen) as cluster,
        (running := Running(layout, cluster)).connect() as client,
    ):
        client.key_create(KEY)
        services.amd(vendor, chip, age=20 * 3600)  # the reference values allow a day
        services.configure(folder, (tmp_path / "signer").read_bytes())
        # Across an air gap.
        eventually(lambda: command("collateral", "deliver", folder) and any(folder.glob("workers/*")), "the needs")
        assert len(command("collateral", "refresh", folder, "--no-deliver")["fetched"]) == 3
        assert command("collateral", "deliver", folder)["delivered"] == 2
        assert [each.version for each in newest_changes(profile).values() if each.kind == "collateral-signer"] == [1]
        cluster.worker.stop()  # or wait five minutes
        cluster.start([cluster.worker])
        eventually(lambda: f"custodians that require it refuse {WORKER}" in findings(), "the warning")
        assert findings().count("AMD's revocation list expires at") == 2  # also from the custodians
        for role, place in (("coordinator", layout.coordinator), ("custodian", layout.custodian("ch-1"))):
            said = forked.run(
                [*program(f"keyquorum-{role}"), "status", "--dir", place, "--json"], capture_output=True, check=True
            ).stdout
            assert b"revocation list expires at" in said
        with client.result(client.submit(job, key=KEY, regions=[running.region])) as result:
            assert "result.json" in result.files

        # The worker keeps showing the older list.
        before = everywhere()
        services.amd(vendor, chip, vendor.ask)
        with forked.Popen(
            [*program("keyquorum"), "collateral", "refresh", folder, "--every", "1s"], stdout=subprocess.PIPE
        ) as service:
            try:
                assert service.stdout.readline() == b"workers: 1, files: 3, fetched now: 0\n"
                (folder / "files/amd-crl.Milan.vcek").write_bytes(b"damaged")
                eventually(lambda: everywhere() not in (b"", before), "the new bundle")
            finally:
                service.terminate()

        # The owner and the worker's operator learn which custodian refused on which check, with both values.
        submitted = client.submit(job, key=KEY, regions=[running.region])
        told = next(each.error.message for each in client.watch(submitted.id) if each.error)
        refusal = (
            f"{', '.join(sorted(cluster.custodians))} (REVOKED: the ASK certificate is revoked; expected a serial"
            " number that is not in the list of the ARK; got "
        )
        assert refusal in told
        eventually(lambda: refusal in cluster.worker.log.read_text(), "the worker logs the refusal")
