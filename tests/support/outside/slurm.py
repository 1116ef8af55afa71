"""A real Slurm on loopback, with a key of its own: munged, slurmctld, and one slurmd for each node."""

import os
import shutil
import socket
import subprocess
from contextlib import ExitStack, contextmanager

import pytest

from tests.support.outside.programs import free_port, program, until


@contextmanager
def slurm_cluster(folder, nodes):
    """Gives the path for SLURM_CONF. The nodes are called node1, node2 and so on."""
    if not shutil.which("slurmd") or os.geteuid() != 0:
        pytest.skip("needs slurm-wlm, and root for slurmd")
    names = [f"node{number + 1}" for number in range(nodes)]
    lines = "\n".join(f"NodeName={name} NodeAddr=127.0.0.1 NodeHostname=localhost Port={free_port()}" for name in names)
    (folder / "key").write_bytes(os.urandom(128))
    (folder / "key").chmod(0o600)
    # A job that is requeued waits until its old credential has expired.
    (folder / "slurm.conf").write_text(f"""
ClusterName=test
SlurmctldHost={socket.gethostname().split(".")[0]}(127.0.0.1)
SlurmctldPort={free_port()}
CommunicationParameters=NoInAddrAny,NoCtldInAddrAny
AuthInfo=socket={folder}/munge,cred_expire=10
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool-%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd-%n.pid
ProctrackType=proctrack/linuxproc
SchedulerParameters=sched_interval=2
MpiDefault=none
SlurmdParameters=config_overrides
{lines}
PartitionName=all Nodes=ALL Default=YES
""")
    (folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")  # unused; v2 would call systemd
    variables = os.environ | {"SLURM_CONF": str(folder / "slurm.conf")}
    files = [f"--{name}-file={folder / name}" for name in ("key", "pid", "seed")]
    munged = ["munged", "--foreground", "--force", "--origin=127.0.0.1", f"--socket={folder}/munge", *files]

    def end_jobs():
        """Their processes would outlive slurmd."""
        subprocess.run([program("scancel"), "--partition=all"], env=variables, check=True)
        until(
            lambda: not subprocess.check_output([program("squeue"), "--noheader"], env=variables), "the end of all jobs"
        )

    with ExitStack() as stack:
        for command in (munged, ["slurmctld", "-D"], *(["slurmd", "-D", "-N", name] for name in names)):
            stack.callback(stack.enter_context(subprocess.Popen(command, cwd=folder, env=variables)).terminate)
            until((folder / "munge").exists, "munged")
        stack.callback(end_jobs)
        yield folder / "slurm.conf"
