"""Tells a job its rank and the other hosts, in the forms that torchrun, gloo, NCCL, Open MPI and MPICH read."""

from __future__ import annotations

from importlib.resources import files

from keyquorum_gpu_worker.jobs.network.layout import INTERFACE, name_of
from keyquorum_gpu_worker.sandbox.specification import NETWORK_PROGRAMS

_PORT = "29500"
_LAUNCHERS = (
    "mpirun",
    "mpiexec",
    "mpirun.openmpi",
    "mpiexec.openmpi",
    "mpirun.mpich",
    "mpiexec.mpich",
    "mpiexec.hydra",
)
_MPI, _SHELL = f"{NETWORK_PROGRAMS}/keyquorum-mpi", f"{NETWORK_PROGRAMS}/keyquorum-rsh"


def facts(rank: int, nodes: int) -> dict[str, str]:
    hosts = ",".join(map(name_of, range(nodes)))
    return {"KEYQUORUM_RANK": str(rank), "KEYQUORUM_NODES": str(nodes), "KEYQUORUM_HOSTS": hosts}


def for_frameworks(rank: int, nodes: int) -> dict[str, str]:
    """The job's own variables replace these."""
    first = {"MASTER_ADDR": name_of(0), "MASTER_PORT": _PORT, "NODE_RANK": str(rank), "NNODES": str(nodes)}
    return {
        **first,
        **{f"PET_{name}": value for name, value in first.items()},  # torchrun's options
        # For one process on each machine. torchrun sets its own.
        "RANK": str(rank),
        "WORLD_SIZE": str(nodes),
        "LOCAL_RANK": "0",
        "LOCAL_WORLD_SIZE": "1",
        **dict.fromkeys(("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME", "TP_SOCKET_IFNAME"), INTERFACE),
        "NCCL_SOCKET_FAMILY": "AF_INET",
        "NCCL_IB_DISABLE": "1",
        # Open MPI 4 and 5
        **dict.fromkeys(("OMPI_MCA_plm_rsh_agent", "PRTE_MCA_plm_ssh_agent"), _SHELL),
        **dict.fromkeys(("OMPI_MCA_btl_tcp_if_include", "OMPI_MCA_oob_tcp_if_include"), INTERFACE),
        "OMPI_MCA_pml": "ob1",
        "OMPI_MCA_btl_vader_single_copy_mechanism": "none",  # the seccomp filter refuses the others
        "OMPI_MCA_hwloc_base_binding_policy": "none",  # the worker has chosen the job's CPUs
        "PRTE_MCA_hwloc_default_binding_policy": "none",
        **dict.fromkeys(("OMPI_ALLOW_RUN_AS_ROOT", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM"), "1"),  # without capabilities
        # MPICH
        "HYDRA_LAUNCHER": "rsh",
        "HYDRA_LAUNCHER_EXEC": _SHELL,
        "HYDRA_ENV": "none",  # each machine keeps its own variables, such as its GPUs
        "MPIR_CVAR_CH4_NETMOD": "ofi",  # UCX looks for interfaces in /sys, which shows those of the machine
        "FI_PROVIDER": "tcp",
        "FI_TCP_IFACE": INTERFACE,
    }


def programs() -> dict[str, str]:
    """Files for the job, by their paths."""
    source = f"{NETWORK_PROGRAMS}/mpi.py"
    start = f"#!/bin/sh\nexec python3 -I -S {source}"
    return {
        source: files(__package__).joinpath("mpi.py").read_text("utf-8"),
        _MPI: f'{start} launch "$@"\n',
        _SHELL: f'{start} shell "$@"\n',
        **{f"{NETWORK_PROGRAMS}/{name}": f'{start} launch {name} "$@"\n' for name in _LAUNCHERS},
    }


def command(entrypoint: tuple[str, ...]) -> tuple[str, ...]:
    """With a path, such as /usr/bin/mpirun, each rank would otherwise run a computation of its own."""
    folder, _, name = entrypoint[0].rpartition("/")
    return (_MPI, *entrypoint) if folder and name in _LAUNCHERS else entrypoint
