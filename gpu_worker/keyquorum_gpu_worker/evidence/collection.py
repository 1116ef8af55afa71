"""Combines all evidence sources of one worker. GPU evidence is collected first, because the other items contain its
digest."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from dataclasses import replace

from keyquorum_core.attestation.binding import gpu_digest
from keyquorum_core.attestation.evidence import NVIDIA_GPU, SERVICE_TOKENS, EvidenceDocument, EvidenceItem, WindowNonce
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.release.protocol import challenge
from keyquorum_gpu_worker.evidence.source import Binding, EvidenceSource


class Collection:
    """The evidence sources of one worker.

    Their types must be distinct, and at least one must not be a GPU. GPU evidence proves nothing about the software
    that uses the GPU, so another source must measure that software. Raises :class:`MalformedError` otherwise.
    """

    def __init__(self, sources: Sequence[EvidenceSource]) -> None:
        types = [each.type for each in sources]
        if len(set(types)) != len(types) or not set(types) - {NVIDIA_GPU, SERVICE_TOKENS}:
            raise MalformedError(
                Reason.MALFORMED,
                "these evidence sources cannot be combined",
                expected="each type once, and at least one type that measures the worker's software",
                actual=", ".join(types) or "none",
            )
        self.endorse: Callable[[EvidenceItem], EvidenceItem] = lambda item: item
        """Completes an item's endorsements from another source than this machine's files."""
        self._gpus = [each for each in sources if each.type == NVIDIA_GPU]
        self._others = [each for each in sources if each.type not in (NVIDIA_GPU, SERVICE_TOKENS)]
        self._services = [each for each in sources if each.type == SERVICE_TOKENS]

    @property
    def types(self) -> tuple[str, ...]:
        """The types in the order of the document."""
        return tuple(each.type for each in (*self._gpus, *self._others))

    @property
    def development(self) -> bool:
        """Whether a source is a development platform, which proves nothing."""
        return any(each.development for each in (*self._gpus, *self._others))

    @property
    def name(self) -> str:
        """The types, or ``development``, for messages and logs."""
        return "development" if self.development else ", ".join(self.types)

    def collect(self, binding: Binding) -> tuple[EvidenceItem, ...]:
        """Collect one item from each source, GPUs first, tokens last. This blocks. Raises the sources' errors."""
        gpus = [each.collect(binding) for each in self._gpus]
        bound = binding.with_gpus(gpu_digest([item.evidence for item in gpus]))
        items = tuple(map(self.endorse, (*gpus, *(each.collect(bound) for each in self._others))))
        return (*items, *(each.collect(replace(bound, items=items)) for each in self._services))

    def probe(self) -> None:
        """Check with a random challenge that all sources work. This blocks. Raises the sources' errors."""
        self.collect(Binding(secrets.token_bytes(32), secrets.token_bytes(32), secrets.token_bytes(32)))

    def document(self, nonces: Sequence[WindowNonce], hpke_key: bytes, signing_key: bytes) -> EvidenceDocument:
        """Make the evidence document for these nonces and keys. This blocks. Raises the sources' errors, and
        :class:`MalformedError` for invalid nonces."""
        ordered = tuple(sorted(nonces, key=lambda each: each.custodian))
        asked = challenge({each.custodian: each.nonce for each in ordered})
        return EvidenceDocument(ordered, hpke_key, signing_key, self.collect(Binding(hpke_key, signing_key, asked)))
