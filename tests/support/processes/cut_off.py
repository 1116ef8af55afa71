"""Two coordinators, of which the second reaches the custodians, PostgreSQL and its callers over relays."""

from __future__ import annotations

import itertools
import os
import re
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import keyquorum
from keyquorum_local.cluster import Cluster
from keyquorum_runtime.listeners.ports import choose_port
from tests.support.cluster import eventually
from tests.support.faults.relay import Relay, Route
from tests.support.processes.aging import configure
from tests.support.processes.two_coordinators import Door, two_coordinators


def probe(address: str, path: str = "/readyz") -> tuple[int, str]:
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with direct.open(f"http://{address}{path}", timeout=30) as page:
            return page.status, page.read().decode()
    except urllib.error.HTTPError as refusal:
        with refusal:
            return refusal.code, refusal.read().decode()


@dataclass
class CutOffPair:
    """``routes`` has the second coordinator's routes: "custodians", "database" and "callers"."""

    cluster: Cluster
    first: Door
    second: Door
    routes: dict[str, list[Route]]
    stack: ExitStack

    def cut(self, what: str) -> None:
        for route in self.routes[what]:
            route.cut()

    def silence(self, what: str, directions: tuple[str, ...] = ("up", "down")) -> None:
        for route in self.routes[what]:
            route.silent = set(directions)

    def heal(self) -> None:
        for route in itertools.chain(*self.routes.values()):
            route.heal()
        doors = self.first, self.second
        eventually(lambda: all(probe(door.metrics)[0] == 200 for door in doors), "both coordinators are ready", 60)

    def balancer(self) -> tuple[str, Route]:
        """The address of a new load balancer without health checks, and its route to the first coordinator. It leads
        to the two in turn, beginning with the second."""
        to_first = Route(_port(self.first.address))
        turns = itertools.cycle([*self.routes["callers"], to_first])
        return self.stack.enter_context(closing(Relay(lambda _: next(turns)))).address, to_first

    def two_addresses(self) -> dict[str, object]:
        """The settings of a caller that begins at the second coordinator."""
        relay = self.stack.enter_context(closing(Relay(lambda _: self.routes["callers"][0])))
        return {"coordinator": relay.address, "other_coordinators": [f"main={self.first.address}"]}

    def connect(self, **settings: object) -> keyquorum.Client:
        layout = self.cluster.layout
        profile = layout.profile.with_name(f"{_port(str(settings['coordinator']))}.toml")
        profile.write_text(layout.profile.read_text())
        configure(profile, **settings)
        return keyquorum.connect(profile, passphrase=layout.owner_passphrase.read_text())


@contextmanager
def cut_off_pair(cluster: Cluster, folder: Path) -> Iterator[CutOffPair]:
    """Start a cluster that has not run yet, without its worker, and create the key "demo"."""
    routes: dict[str, list[Route]] = {"custodians": []}
    doors: list[Door] = []

    def choose(direct: Route, faulty: Route, caller: int) -> Route:
        second = doors[1].process if doors else None
        return faulty if second and second.alive and _has_port(second.pid, caller) else direct

    with ExitStack() as stack:
        for name, _ in cluster.layout.custodians:
            settings, moved = cluster.layout.custodian(name) / "custodian.toml", choose_port()
            listed = re.search(r'(?m)^listen = "(.*)"', settings.read_text())[1]
            configure(settings, listen=f"127.0.0.1:{moved}")
            routes["custodians"].append(Route(moved))
            route_of = partial(choose, Route(moved), routes["custodians"][-1])
            stack.enter_context(closing(Relay(route_of, _port(listed))))
        doors += stack.enter_context(two_coordinators(cluster, folder))
        first, second = doors
        second.process.stop()
        settings = folder / "second" / "coordinator.toml"
        database = int(re.search(r"@127.0.0.1:(\d+)/", settings.read_text())[1])
        routes |= {"database": [Route(database)], "callers": [Route(_port(second.address))]}
        relay = stack.enter_context(closing(Relay(lambda _: routes["database"][0])))
        settings.write_text(settings.read_text().replace(f":{database}/", f":{relay.port}/"))
        # Replicas in one folder share this file. These two need different settings.
        (folder / "second" / "ready.lock").unlink(missing_ok=True)
        (folder / "second" / "ready.lock").symlink_to(cluster.layout.coordinator / "ready.lock")
        cluster.start([second.process])
        pair = CutOffPair(cluster, first, second, routes, stack)
        pair.heal()
        with pair.connect(coordinator=first.address) as client:
            client.key_create("demo")
        yield pair


def _port(address: str) -> int:
    return int(address.rpartition(":")[2])


def _has_port(pid: int, port: int) -> bool:
    """Whether the process has a TCP connection from this port."""
    rows = [line.split() for table in Path("/proc/net").glob("tcp*") for line in table.read_text().splitlines()[1:]]
    sockets = {f"socket:[{row[9]}]" for row in rows if row[1].endswith(f":{port:04X}")}
    with suppress(OSError):
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):
                if os.readlink(descriptor) in sockets:
                    return True
    return False
