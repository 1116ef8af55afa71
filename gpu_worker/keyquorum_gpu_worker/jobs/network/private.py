"""One rank's side of a job's private network. Its keys are only in memory, and the job never gets them."""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from keyquorum_core.errors import MalformedError, Reason, RefusedError, UnavailableError
from keyquorum_core.times import duration
from keyquorum_gpu_worker.jobs.network import variables
from keyquorum_gpu_worker.jobs.network.in_kernel import KernelDevice
from keyquorum_gpu_worker.jobs.network.layout import MOST_RANKS, address_of, name_of
from keyquorum_gpu_worker.jobs.network.pulse import Pulse
from keyquorum_gpu_worker.jobs.network.settings import Endpoint, NetworkSettings
from keyquorum_gpu_worker.jobs.network.userspace import UserspaceDevice, start_helper
from keyquorum_gpu_worker.sandbox.specification import JobNetwork, Setup

_NEEDS = (
    "Allow namespaces. Then run the worker as root on a kernel with WireGuard, or install wireguard-go and allow "
    "/dev/net/tun. Check [nodes] in worker.toml"
)
_KEY_BYTES = 32


@dataclass(frozen=True, slots=True)
class NetworkPeer:
    rank: int
    public_key: bytes
    endpoint: str


class Network:
    """Make it, publish ``public_key`` and ``endpoint``, :meth:`join`, :meth:`wait`, run the job, :meth:`close`.

    All methods block. Do not make it while a sandbox of this process runs: the sandbox's end kills all newer children.
    """

    def __init__(self, settings: NetworkSettings, rank: int, nodes: int) -> None:
        """Raises :class:`RefusedError` (``SANDBOX``) if this machine cannot do it."""
        if not 0 <= rank < nodes <= MOST_RANKS:
            raise MalformedError(Reason.MALFORMED, "no such rank", expected=f"one of {nodes}", actual=rank)
        self._settings, self._rank, self._nodes = settings, rank, nodes
        self._joined = self._closed = False
        with ExitStack() as stack:
            try:
                address = settings.own_address()
                made = start_helper(stack, "namespace", str(rank), str(settings.mtu))
                self._device = _device(stack, made)
                self.endpoint = str(Endpoint(address, self._listen()))
                key = X25519PrivateKey.generate()
                self._device.set_key(key.private_bytes_raw())
            except OSError as error:
                raise _failure(error) from None
            self.public_key = key.public_key().public_bytes_raw()
            self._namespaces = made.get("user"), made["net"]
            self._pulse = Pulse(stack.enter_context(socket.socket(fileno=os.dup(made["pulse"]))), rank, nodes)
            stack.callback(self._pulse.close)
            self._stack = stack.pop_all()

    @property
    def implementation(self) -> str:
        return self._device.name

    def _listen(self) -> int:
        ports = self._settings.ports
        for port in ports:
            try:
                self._device.listen(port)
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
            else:
                return port
        raise OSError(f"no UDP port from {ports[0]} to {ports[-1]} is free")

    def join(self, peers: Sequence[NetworkPeer], preshared_key: bytes) -> None:
        """Accept these ranks, whose keys the caller has verified. ``peers`` has all of them in order, also this one.

        Raises :class:`MalformedError` and :class:`RefusedError`."""
        # For WireGuard, a key of zeros means that there is none.
        if len(preshared_key) != _KEY_BYTES or not any(preshared_key):
            raise MalformedError(Reason.MALFORMED, "the network's preshared key is not valid")
        # With a second list, the machines of the first one would stay in the network.
        if self._joined:
            raise RefusedError(Reason.STATE, "this rank has joined a network already")
        # Two machines with one rank, or a rank without a machine.
        if [peer.rank for peer in peers] != list(range(self._nodes)):
            raise MalformedError(Reason.MALFORMED, "the list of ranks does not have each rank once")
        # One key for two ranks could send with both addresses.
        if len({peer.public_key for peer in peers if len(peer.public_key) == _KEY_BYTES}) != self._nodes:
            raise MalformedError(Reason.MALFORMED, "the ranks do not each have a key of their own")
        # Another machine has taken this rank.
        if peers[self._rank].public_key != self.public_key:
            raise MalformedError(Reason.MALFORMED, "the list of ranks has another key for this rank")
        others = [(peer, Endpoint.parse(peer.endpoint)) for peer in peers if peer.rank != self._rank]
        self._joined = True
        try:
            for peer, endpoint in others:
                self._device.add_peer(peer.public_key, bytes(preshared_key), endpoint, address_of(peer.rank))
        except OSError as error:
            raise _failure(error) from None

    def wait(self, seconds: float) -> None:
        """Wait until every other rank has answered through the tunnel. Raises :class:`UnavailableError`.

        Call it when all ranks have joined. WireGuard repeats an unanswered handshake only after five seconds."""
        if missing := self._pulse.wait(seconds):
            raise UnavailableError(
                Reason.UNAVAILABLE,
                f"rank {self._rank} cannot reach {_ranks(missing)} through the job's network",
                expected=f"an answer at {self.endpoint} within {duration(seconds)}",
                next_step="Allow UDP between the workers, and check `address` and `ports` in [nodes] of worker.toml.",
            )

    def broken(self) -> str:
        """Why the network has stopped working. It is empty while it works. This does not block."""
        if self._closed or self._device.ended():
            return f"WireGuard has ended on rank {self._rank}"
        seconds = self._settings.silence_seconds
        if silent := self._pulse.silent(seconds):
            return f"rank {self._rank} has heard nothing from {_ranks(silent)} for {duration(seconds)}"
        return ""

    def complete(self, setup: Setup) -> Setup:
        """Put a job on this network. Call it after everything else was added to ``setup``."""
        if self._closed:  # the numbers of its descriptors may have another meaning now
            raise UnavailableError(Reason.UNAVAILABLE, "the job's network is closed")
        rank, nodes = self._rank, self._nodes
        network = JobNetwork(
            user_namespace=self._namespaces[0],
            namespace=self._namespaces[1],
            host_name=name_of(rank),
            hosts={name_of(each): address_of(each) for each in range(nodes)},
            programs=variables.programs(),
            command=variables.command,
        )
        told = {**variables.for_frameworks(rank, nodes), **setup.variables, **variables.facts(rank, nodes)}
        return replace(setup, network=network, variables=told)

    def close(self) -> None:
        """Leave the network, and erase its keys."""
        self._closed = True
        self._stack.close()


def _device(stack: ExitStack, made: dict[str, int]) -> KernelDevice | UserspaceDevice:
    if "tun" in made:
        return UserspaceDevice(stack, made["tun"])
    device = KernelDevice(stack.enter_context(socket.socket(fileno=os.dup(made["kernel"]))))
    stack.callback(device.close)
    return device


def _ranks(ranks: Sequence[int]) -> str:
    return f"rank{'s' if len(ranks) > 1 else ''} {', '.join(map(str, ranks))}"


def _failure(error: OSError) -> RefusedError:
    return RefusedError(
        Reason.SANDBOX, "this worker cannot make a job's private network", actual=str(error), next_step=f"{_NEEDS}."
    )
