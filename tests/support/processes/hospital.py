"""An owner in an aging cluster, with a data set, a grant for alice and a service. It follows the manual."""

from __future__ import annotations

from typing import Any

from keyquorum_local.layout import REGION
from tests.support.agents import Agent, describe
from tests.support.json_members import JOB
from tests.support.processes.aging import Aging
from tests.support.software import write

NAME, DATA, SERVICE = "hospital", "cohort", "model"
_TERM = "360d"
_COPY = "import os, shutil\nshutil.copy('/data/cohort/table', os.environ['KEYQUORUM_OUTPUT'] + '/out.txt')\n"


class Hospital:
    """``person`` is the owner who acts for the hospital's name."""

    def __init__(self, site: Aging, key: str) -> None:
        self._site, self._key, self._version = site, key, 0
        self._folder = site.new_path()
        self.person = NAME
        self.admit(NAME)
        public, sealed, plain = site.new_path(), site.new_path(), write(site.new_path(), {"table": "patients"})
        self.run("key", "export", key, "--out", public)
        self.run("seal", plain, "--to", public, "--out", sealed, "--name", DATA, "--classification", "research")
        self.run("data", "push", sealed)
        self.run("service", "create", self._next_version(), "--key", key, "--expires", _TERM, "--replicas", 1)
        self._grant()

    def admit(self, name: str) -> None:
        """A new owner gets keys and a certificate, and each custodian's admin accepts it."""
        site = self._site
        site.client("identity", "create", name, "--role", "owner", "--out", site.layout.root)
        site.issue_certificate("owner", name)
        for custodian in site.cluster.custodians:
            site.custodian(custodian, "owner", "add", site.layout.root / f"{name}.pub.json")

    def run(self, *arguments: object, person: str = "", acts_for: str = NAME, **options: Any) -> Any:
        """A command, by default for the hospital's name."""
        person, layout = person or self.person, self._site.layout
        own = layout.profile.read_text().partition("[operator]")[0].replace("alice", person)
        profile = layout.root / f"{person}.toml"
        profile.write_text(own.replace('"state"', f'"state-{person}"'))
        return self._site.client(*arguments, KEYQUORUM_PROFILE=str(profile), KEYQUORUM_FOR=acts_for, **options)

    def move_to_the_newest_epoch(self, *options: object) -> None:
        """docs/guides/owner/services.md"""
        self.run("data", "rewrap", "--all", "--key", self._key)
        self.run("service", "update", self._next_version(), *options)

    def renew(self) -> None:
        self.move_to_the_newest_epoch("--expires", _TERM)
        self._grant()

    def check(self) -> None:
        """A new agent gets the service's newest secret and its data, and a job runs under the grant."""
        site = self._site
        with Agent(site.layout, "run", f"{NAME}/{SERVICE}", **site.clock.environment) as agent:
            agent.ready()
            assert (agent.files / "secrets/TOKEN").read_text() == f"token {self._version}"
            assert (agent.files / "data" / DATA / "table").read_text() == "patients"
        settings = JOB["job.toml"] + f'[data]\n"{NAME}/{DATA}" = "/data/{DATA}"\n'
        job, out = write(site.new_path(), {"main.py": _COPY, "job.toml": settings}), site.new_path()
        done = site.client("job", "submit", job, "--key", self._key, "--region", REGION, "--wait", "--out", out)
        assert (out / "out.txt").read_text() == "patients"
        site.client("job", "delete", done["job_id"])  # its result would keep the epoch

    def states(self) -> list[str]:
        """The states of all versions of the service, the newest first."""
        return [each["state"] for each in self.run("service", "list")["services"]]

    def _next_version(self) -> object:
        self._version += 1
        return describe(
            self._folder, SERVICE, f'shared = true\ndata = ["{DATA}"]', files={"token": f"token {self._version}"}
        )

    def _grant(self) -> None:
        self.run(
            "grant", "create", DATA, "--to", "alice", "--expires", _TERM, "--region", REGION, "--output", "out.txt=16"
        )
