"""A local cluster whose workers are the machines of a :class:`Lan`."""

import shutil
import time
import tomllib
from contextlib import ExitStack, contextmanager
from dataclasses import replace

import keyquorum
from keyquorum_coordinator.cli.init import issue_certificate
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import WORKER, create

KEY = "lan"


@contextmanager
def cluster_on(lan, root, settings=""):
    """Yields an owner's client and the workers' processes. ``settings`` go into the section [nodes]."""
    layout = create(root, custodians=(("ch-1", "CH"), ("de-1", "DE"), ("is-1", "IS")), quorum={"at_least": 2})
    cluster, workers = Cluster(layout), []
    config = (layout.worker / "worker.toml").read_text()
    with ExitStack() as stack:
        stack.callback(cluster.stop)
        cluster.start([*cluster.custodians.values(), cluster.coordinator])
        for number, machine in enumerate(lan.machines):
            name = f"node-{number}"
            folder = shutil.copytree(layout.worker, root / name)
            issue_certificate(layout.coordinator, "worker", name, folder, now=int(time.time()))
            section = f'\n[nodes]\naddress = "{machine.address}"\n{settings}\n'
            (folder / "worker.toml").write_text(config.replace(WORKER, name) + section)
            machine.forward(int(tomllib.loads(config)["coordinator"].rpartition(":")[2]))
            command = [*machine.prefix, *cluster.worker.command[:-1], str(folder)]
            workers.append(replace(cluster.worker, name=name, command=command, log=layout.logs / f"{name}.log"))
            stack.callback(workers[-1].stop)
            workers[-1].launch()
        client = stack.enter_context(keyquorum.connect(layout.profile, passphrase=layout.owner_passphrase.read_text()))
        client.key_create(KEY)
        for worker in workers:
            worker.wait_ready()
        yield client, workers
