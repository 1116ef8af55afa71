"""A cluster of an earlier release follows docs/guides/operator/upgrading.md while a service and a granted job run.

The suite upgrades release 0.4 in one order. ``make soak`` also tries two other orders, and releases 0.2 and 0.3.
"""

from __future__ import annotations

import asyncio
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from keyquorum.aio import AsyncClient
from keyquorum.cluster.profile import load_profile
from keyquorum_core.changes.epochs import key_topic
from keyquorum_core.changes.topics import Topic
from keyquorum_core.migration import revocation_lists
from tests.support import releases
from tests.support.agents import Agent
from tests.support.cluster import Running, eventually
from tests.support.custodian import PASSPHRASE
from tests.support.processes import two_owners
from tests.support.processes.gateway import Gateway, allow, b64
from tests.support.processes.mixed import KEY, MixedCluster, mixed_cluster

pytestmark = pytest.mark.slow

CUSTODIANS, WORKER = ("ch-1", "de-1", "is-1"), "gpu-1"


class Scene:
    """What :func:`two_owners.share` made with an earlier release, whose client keeps the profiles ``old-*.toml``."""

    def __init__(self, mixed: MixedCluster) -> None:
        self.mixed, self.layout, self.files = mixed, mixed.cluster.layout, mixed.folder / "shared"
        self.ids = mixed.run_old(two_owners.__file__, self.layout.root, self.files)
        for name in ("profile", "hospital"):
            text = (self.layout.root / f"{name}.toml").read_text().replace('"state"', '"old-state"')
            (self.layout.root / f"old-{name}.toml").write_text(text)
        self.roster = self.layout.root / "roster.json"

    def lab(self, *arguments: str | Path, old: bool = False):
        profile = self.layout.root / ("old-profile.toml" if old else "profile.toml")
        return self.mixed.ask("keyquorum", *arguments, "--profile", profile, old=old)

    def hospital(self, *arguments: str | Path, old: bool = False):
        profile = self.layout.root / ("old-hospital.toml" if old else "hospital.toml")
        return self.mixed.ask("keyquorum", *arguments, "--profile", profile, old=old, passphrase=PASSPHRASE)

    def custodian(self, name: str, *arguments: str | Path, old: bool = False):
        passphrase = self.mixed.process(name).environment["KEYQUORUM_PASSPHRASE"]
        return self.mixed.ask("keyquorum-custodian", *arguments, old=old, passphrase=passphrase)

    def grant(self, name: str, more: str = "", *, old: bool = False) -> dict:
        """Grant the cohort to a new job, with only the options that release 0.2 has."""
        folder = shutil.copytree(self.files / "granted", self.files / name)
        with (folder / "main.py").open("a") as file:
            file.write(f"{more}  # {name}\n")
        settings = folder / "job.toml"
        settings.write_text(settings.read_text().replace("wall_seconds = 120", "wall_seconds = 1800"))
        digest = self.hospital("grant", "digest", folder, old=old)["entrypoint_sha256"]
        limits = "--entrypoint-sha256", digest, "--expires", "1d", "--output", "mean=16"
        made = self.hospital("grant", "create", "cohort", "--to", "alice", *limits, old=old)
        self.ids[name] = made["id"]
        return made

    def submit(self, name: str, *more: str | Path, old: bool = False) -> str:
        return self.lab("job", "submit", self.files / name, "--key", KEY, "--region", "eu", *more, old=old)["job_id"]

    def run(self, name: str, *, old: bool = False) -> None:
        out = self.files / f"result-{len(list(self.files.iterdir()))}"
        self.submit(name, "--wait", "--out", out, old=old)
        assert (out / "mean").read_text() == "40.0"

    def fails(self, job: str, why: str) -> None:
        with self.mixed.connect() as client:
            assert client.wait(job, timeout=120) == "failed"
            assert why in str(client.job(job).error)

    @contextmanager
    def agent(self, service: str, *, old: bool = False) -> Iterator[Agent]:
        with Agent(
            self.layout, "run", f"hospital/{service}", **({"PYTHONPATH": self.mixed.old} if old else {})
        ) as agent:
            yield agent

    def renewed(self, agent: Agent, *, job: bool = True) -> None:
        """Wait until the agent, and the worker's job, have asked for a lease from now on and got it."""
        logs: list[Callable[[], str]] = [lambda: agent.output, *([self.mixed.process(WORKER).log.read_text] * job)]
        for read, before in [(read, read().count("lease renewed")) for read in logs]:
            eventually(lambda read=read, before=before: read().count("lease renewed") > before + 1, "renewals", 120)

    def change_roster(self, *options: str | Path, first: tuple[str, ...] = ()) -> None:
        """The steps of docs/guides/operator/rosters.md."""
        signed = self.files / f"after-{self.roster.name}"
        self.lab(
            "roster",
            "change",
            self.roster,
            *options,
            "--operator-key",
            self.layout.root / "ops.key.json",
            "--out",
            signed,
        )
        self.roster = signed
        for name in dict.fromkeys((*first, "coordinator", *CUSTODIANS)):
            process = self.mixed.process(name)
            process.stop()
            shutil.copy(signed, Path(process.command[-1], "roster.json"))
            self.mixed.cluster.start([process])
        self.lab("roster", "follow", signed)
        self.hospital("roster", "follow", signed)

    def approve(self, name: str) -> None:
        """The custodian's admin approves the one request that waits."""
        command = "approve", "--dir", self.layout.custodian(name)
        eventually(lambda: self.custodian(name, *command)["pending"], f"{name} asks its admin", 120)
        (request,) = self.custodian(name, *command)["pending"]
        self.custodian(name, *command, request["request_id"], "--yes")

    def renew(self, kind: str) -> None:
        """Sign a bulletin of release 0.2 again, as a change."""
        root, name = self.layout.root, f"bulletins/{kind}.json"
        trust = "--operators", root / "operators.json", "--cluster", "local", "--roster", self.roster
        signing = "--operator-key", root / "ops.key.json", "--out", self.layout.coordinator / name
        self.mixed.ask("keyquorum", "operator", "renew", self.layout.custodian("ch-1") / name, *trust, *signing)

    def undecided(self, topics: list[Topic]) -> list[Topic]:
        """The topics for which no quorum states a decided change."""

        async def ask() -> list[Topic]:
            async with AsyncClient(load_profile(self.layout.profile)) as client:
                statements = (await client._session.changes().read(topics)).statements
            return [each for each in topics if not statements.committed(each).digest]

        return asyncio.run(ask())

    def serves(self) -> bool:
        with self.mixed.connect() as client:
            status = client.status()
        return status.verified and status.healthy and all(each.serving for each in status.custodians)


def restore(scene: Scene, backup: Path) -> None:
    """docs/guides/custodian/backup.md, with a backup that release 0.2 made."""
    folder, operators = scene.layout.custodian("is-1"), scene.layout.root / "operators.json"
    scene.mixed.process("is-1").stop()
    shutil.rmtree(folder)
    key = backup.with_name("vault")
    scene.custodian("is-1", "restore", backup, "--recipient-key", key, "--operators", operators, "--dir", folder)
    (folder / "rosters").mkdir(exist_ok=True)
    shutil.copy(scene.roster, folder / "rosters" / "2.json")
    scene.change_roster("--card", folder / "card.json", first=("is-1",))
    for name in CUSTODIANS:  # two confirm that the old is-1 is gone, and the new one that it returns
        scene.approve(name)


ORDERS = [
    pytest.param(("ch-1", "de-1", "coordinator", "is-1", WORKER), id="two custodians first"),
    pytest.param(("coordinator", WORKER, *CUSTODIANS), id="the coordinator first"),
    pytest.param((WORKER, *CUSTODIANS, "coordinator"), id="the worker first"),
]


@pytest.mark.soak
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("order", ORDERS)
def test_grants_services_and_revocations_outlast_the_upgrade_and_a_custodian(
    tmp_path: Path, order: tuple[str, ...]
) -> None:
    with mixed_cluster(tmp_path, releases.SECOND, with_key=False) as mixed:
        scene = Scene(mixed)
        backup, vault = scene.files / "is-1.backup", scene.files / "vault"
        scene.custodian("is-1", "backup", "keygen", vault)
        folder = scene.layout.custodian("is-1")
        scene.custodian("is-1", "backup", "--dir", folder, "--to", f"{vault}.pub", "--out", backup, old=True)

        # Today's client grants and submits in a cluster that still runs release 0.2.
        assert scene.grant("long", "import time; time.sleep(1700)")["gaps"]
        long = scene.submit("long")
        with scene.agent("kept", old=True) as agent:
            scene.renewed(agent)
            for name in order:
                mixed.upgrade(name)
                scene.renewed(agent)

        with scene.agent("kept") as agent:
            agent.ready()
            scene.change_roster("--oldest-release", "0.4")
            scene.renewed(agent)
            revoked = [revocation_lists.revoked("hospital", scene.ids["revoked"]), revocation_lists.COVERED]
            eventually(scene.serves, "every custodian signs that it serves", 120)
            eventually(lambda: not scene.undecided(revoked), "the old revocations are in the ledger", 120)

            # The client of release 0.2 cannot read the new roster, and keeps its profile.
            scene.hospital("grant", "revoke", scene.ids["long"], old=True)
            scene.fails(long, f"grant {scene.ids['long']} was revoked")
            scene.grant("late", old=True)
            scene.run("late", old=True)

            # One document enters the ledger. The others, and both epochs, must reach the restored custodian without it.
            scene.renew("inventory")
            eventually(lambda: not scene.undecided([Topic("inventory")]), "the inventory is in the ledger", 120)
            restore(scene, backup)
            eventually(scene.serves, "the restored custodian serves", 120)
            two_owners.forget_revocations(scene.layout, scene.files)
            for name in ("revoked", "long"):
                scene.fails(scene.submit(name), f"ch-1, de-1, is-1 (REVOKED: grant {scene.ids[name]} was revoked)")
            with scene.agent("ended") as ended:
                ended.ends(125, "every custodian refused: service ended was revoked")

            # Now every quorum needs the restored custodian.
            mixed.process("ch-1").stop()
            for name in ("granted", "late"):
                scene.run(name)
            scene.renewed(agent, job=False)
            assert (agent.files / "data" / "cohort").read_text() == two_owners.COHORT

            # The first rotation enters the key in the ledger. A new grant ends the grantee's older ones, and says so.
            mixed.upgrade("ch-1")
            assert scene.undecided([key_topic(KEY)])
            scene.lab("key", "rotate", KEY)
            eventually(lambda: not scene.undecided([key_topic(KEY)]), "the key is in the ledger", 120)
            listed = scene.grant("listed")
            assert not listed["gaps"]
            assert {*listed["replaces"]} >= {scene.ids["granted"], scene.ids["late"]}
            scene.run("listed")
            scene.renewed(agent, job=False)


@pytest.mark.soak
@pytest.mark.timeout(1800)
def test_a_job_a_grant_and_a_service_outlast_the_upgrade_of_release_3(tmp_path: Path) -> None:
    with mixed_cluster(tmp_path, releases.THIRD, with_key=False) as mixed:
        scene = Scene(mixed)
        stored = scene.submit("granted", "--wait", "--out", scene.files / "before", old=True)
        scene.grant("long", "import time; time.sleep(1700)", old=True)
        long = scene.submit("long", old=True)
        with scene.agent("kept", old=True) as agent:
            for name in ("ch-1", "coordinator", "de-1", "is-1"):
                mixed.upgrade(name)
                scene.renewed(agent)
        mixed.upgrade(WORKER)

        with scene.agent("kept") as agent, mixed.connect() as client:
            agent.ready()
            assert "--oldest-release 0.4" in client.status().not_promised[-1]
            scene.change_roster("--oldest-release", "0.4")
            scene.renewed(agent)
            eventually(scene.serves, "every custodian signs that it serves", 120)

        with mixed.connect() as client:
            assert (client.status().not_promised, client.job(long).state) == ((), "running")
            client.cancel(long)
            with client.result(stored) as result:  # its receipts have only Ed25519
                assert result.files["mean"] == b"40.0"
            scene.grant("after")
            scene.run("after")
            mixed.run_job()
            private, granted = (each.signed.options for each in client.jobs(limit=2))
        assert (private.private, granted.private, private.version, granted.version) == (True, False, 2, 2)


class SecretsInUse:
    """An application that stores secrets through a gateway of the older release, and reads all of them back."""

    def __init__(self, scene: Scene) -> None:
        mixed, config = scene.mixed, scene.files / "gateway.toml"
        self._token = allow(config, "shop", KEY)
        running = Running(scene.layout, mixed.cluster)
        self.gateway = Gateway(running, config, spawn=subprocess.Popen)
        self.gateway.process.environment["PYTHONPATH"] = mixed.old
        self._stored: dict[str, str] = {}

    def use(self, name: str) -> None:
        plaintext = b64(name.encode())
        self._stored[self.gateway.data(self._token, f"encrypt/{KEY}", plaintext=plaintext)["ciphertext"]] = plaintext
        for ciphertext, expected in self._stored.items():
            assert self.gateway.data(self._token, f"decrypt/{KEY}", ciphertext=ciphertext)["plaintext"] == expected

    def upgrade(self) -> None:
        self.gateway.process.stop()
        del self.gateway.process.environment["PYTHONPATH"]
        self.gateway.start()


@pytest.mark.sampled(1)
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("order", ORDERS[::-1])
def test_a_job_a_gateway_and_a_service_outlast_the_upgrade_of_release_4(tmp_path: Path, order: tuple[str, ...]) -> None:
    with mixed_cluster(tmp_path, releases.FOURTH, with_key=False) as mixed:
        scene = Scene(mixed)
        stored = scene.submit("granted", "--wait", "--out", scene.files / "before", old=True)
        scene.grant("long", "import time; time.sleep(1700)", old=True)
        long, secrets = scene.submit("long", old=True), SecretsInUse(scene)
        with scene.agent("kept", old=True) as agent, secrets.gateway:
            scene.renewed(agent)
            secrets.use("before")
            for name in order:
                mixed.upgrade(name)
                scene.renewed(agent)
                secrets.use(name)
                # Today's client overlaps its requests, and must work with each mixture of nodes.
                file = mixed.encrypt()
                with mixed.connect() as client:
                    pushed = client.data_push(file)
                    client.grant_create(pushed.name, to="hospital", until="1h", decrypt=True)
                    client.data_remove(pushed.name, force=True)
                mixed.decrypt(file, old=True)
            secrets.upgrade()
            secrets.use("after")

        with scene.agent("kept") as agent, mixed.connect() as client:
            agent.ready()
            eventually(scene.serves, "every custodian signs that it serves", 120)
            assert client.job(long).state == "running"
            client.cancel(long)
            with client.result(stored) as result:
                assert result.files["mean"] == b"40.0"
        scene.grant("after")
        scene.run("after")
        scene.grant("late", old=True)
        scene.run("late", old=True)
