"""Hosts around one router, each in a network namespace. The router can drop what one host sends to another.

The namespaces have no names and no way out, and nothing touches the real network.
"""

import os
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.support import forked
from tests.support.machines.lan import Namespace

_ENTER_AND_RUN = """
import os, runpy, sys
_, namespace, *sys.argv = sys.argv
with open(namespace) as file:
    os.setns(file, os.CLONE_NEWNET)
if sys.argv[0] == "-m":
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__")
else:
    runpy.run_path(sys.argv[0], run_name="__main__")
"""


class Host(Namespace):
    def __init__(self, stack: ExitStack, router: Namespace, number: int) -> None:
        super().__init__(stack)
        port, gateway = f"port{number}", f"192.0.2.{4 * number + 1}"
        self.address = f"192.0.2.{4 * number + 2}"
        router.ip(
            f"link add {port} type veth peer name eth0 netns {self.path}",
            f"address add {gateway}/30 dev {port}",
            f"link set {port} up",
        )
        self.ip(
            "link set lo up",
            f"address add {self.address}/30 dev eth0",
            "link set eth0 up",
            f"route add default via {gateway}",
        )

    def spawn(self, command, **options) -> forked.Popen:
        """Starts a console script, or ``["-m", module, …]``, on this host."""
        return forked.Popen([sys.executable, "-c", _ENTER_AND_RUN, self.path, *map(os.fspath, command)], **options)


class RoutedNetwork:
    def __init__(self, stack: ExitStack, names) -> None:
        self._router = Namespace(stack)
        self._router.call(Path("/proc/sys/net/ipv4/ip_forward").write_text, "1")
        self.hosts = {name: Host(stack, self._router, number) for number, name in enumerate(names)}

    @contextmanager
    def dropping(self, links, *, silently: bool):
        """Drops the packets of each pair (sender, receiver). Unless ``silently``, the sender gets an ICMP error."""
        action = "blackhole" if silently else "prohibit"
        rules = [
            f"from {self.hosts[sender].address} to {self.hosts[receiver].address} {action}"
            for sender, receiver in links
        ]
        self._router.ip(*(f"rule add {rule}" for rule in rules))
        try:
            yield
        finally:
            self._router.ip(*(f"rule delete {rule}" for rule in rules))
