"""Asks the roster's independent witnesses for cosignatures, with C2SP tlog-witness (``add-checkpoint``).

Each witness has its own task, so a slow one does not delay the others. Their cosignatures are valid for a day. A few
requests per hour are enough, and public witnesses limit the number of requests.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_coordinator.ledger.witnessing.cosignatures import Cosignatures
from keyquorum_coordinator.ledger.witnessing.http_post import HttpAnswer, post
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, UnavailableError, failure
from keyquorum_core.ledger.add_checkpoint import AddCheckpoint
from keyquorum_core.ledger.checkpoints import parse_decimal
from keyquorum_core.ledger.cosignatures import CLOCK_SKEW, witnessed
from keyquorum_core.ledger.log_keys import SignedCheckpoint, bare
from keyquorum_core.ledger.notes import MAX_NOTE, parse_signature_lines
from keyquorum_core.operators.roster_entries import IndependentWitness
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.system.loops import Duty, monitored

_SECONDS: Final = 20.0
_HURRY_SECONDS: Final = 5.0
_ATTEMPTS: Final = 3
_SIZE: Final = "text/x.tlog.size"

_log = logger()


@dataclass(slots=True)
class WitnessState:
    """The state of one witness. ``size`` is that of the last checkpoint that it is known to have cosigned, and
    ``cosigned_at`` the time in unix seconds. ``problem`` says why the last request failed; it is empty after a
    success."""

    size: int = 0
    cosigned_at: int = 0
    problem: str = ""


class IndependentWitnesses:
    """Asks each witness every ``interval`` seconds. ``clock`` returns unix seconds."""

    def __init__(
        self,
        witnesses: tuple[IndependentWitness, ...],
        sequencer: Sequencer,
        cosignatures: Cosignatures,
        *,
        interval: float,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._witnesses = witnesses
        self._sequencer = sequencer
        self._cosignatures = cosignatures
        self._interval = interval
        self._clock = clock
        self._states = {each.name: WitnessState() for each in witnesses}

    @property
    def states(self) -> Mapping[str, WitnessState]:
        """The state of each witness, by name."""
        return self._states

    async def run(self) -> None:
        """Ask all witnesses regularly. Runs until it is cancelled."""
        async with asyncio.TaskGroup() as group:
            for witness in self._witnesses:
                group.create_task(self._follow(witness))

    async def hurry(self) -> None:
        """Ask all witnesses now, because a change waits for them. The regular requests report their problems."""
        if self._witnesses:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_HURRY_SECONDS):
                    await asyncio.gather(*map(self.ask, self._witnesses), return_exceptions=True)

    async def _follow(self, witness: IndependentWitness) -> None:
        state = self._states[witness.name]
        if (known := self._cosignatures.newest.get(witness.name)) is not None:
            state.size, state.cosigned_at = known.signed.checkpoint.size, known.time
        while True:
            await self._sequencer.writable()
            try:
                with monitored(Duty(f"asking witness {witness.name}")):
                    await self.ask(witness)
                problem = ""
            except KeyquorumError as error:
                problem = f"{error.reason}: {error.message}"
            except Exception as error:  # an internal error must not end the requests to this witness or the others
                problem = f"internal error: {type(error).__name__}"
                _log.error("ledger.internal_error", witness=witness.name, **failure(error))
            if problem and problem != state.problem:
                _log.warning("ledger.witness_failed", witness=witness.name, url=witness.url, problem=problem)
            state.problem = problem
            await asyncio.sleep(self._interval)

    async def ask(self, witness: IndependentWitness) -> None:
        """Ask a witness to cosign the newest published checkpoint.

        Raises :class:`UnavailableError`, :class:`MalformedError` for an answer that violates the specification, and
        :class:`RefusedError`: ``SIGNATURE…``, or ``LEDGER_CONFLICT`` and ``LEDGER_FORK`` if the witness knows a longer
        or different history.
        """
        state = self._states[witness.name]
        target = await self._sequencer.published()
        for _ in range(_ATTEMPTS):
            if state.size > target.checkpoint.size:
                target = await self._sequencer.reach(state.size)
            if state.size > target.checkpoint.size:
                claimed, state.size = state.size, 0  # no one has signed this size, so ask again next time
                raise RefusedError(
                    Reason.LEDGER_CONFLICT,
                    f"the ledger was rolled back: witness {witness.name} has cosigned more entries than it has now",
                    expected=f"at most {target.checkpoint.size} entries",
                    actual=f"{claimed} entries",
                    next_step="Restore the newest backup of the ledger",
                )
            known = state.size  # another request to this witness can change it meanwhile
            proof = await self._sequencer.consistency(known, target.checkpoint.size)
            body = AddCheckpoint(known, proof, bare(target).encode()).encode()
            answer = await post(f"{witness.url}/add-checkpoint", body, seconds=_SECONDS, max_bytes=MAX_NOTE)
            if answer.status != 409:
                state.cosigned_at = self._take(witness, target, answer)
                state.size = target.checkpoint.size
                await self._cosignatures.keep()
                return
            state.size = _size(witness, answer)
        raise UnavailableError(
            Reason.LEDGER_CONFLICT, f"witness {witness.name} gets checkpoints faster than this coordinator can follow"
        )

    def _take(self, witness: IndependentWitness, target: SignedCheckpoint, answer: HttpAnswer) -> int:
        if answer.status != 200:
            raise _refusal(witness, answer)
        ours = {(key.name, key.key_id) for key in witness.keys}
        lines = parse_signature_lines(answer.body, f"the answer of witness {witness.name}")
        lines = tuple(line for line in lines if (line.name, line.key_id) in ours)  # ignore the witness's other keys
        now = int(self._clock())
        note = bare(target).with_signatures(*lines).note
        seen = witnessed(note, target.checkpoint, {witness.name: witness.keys}, now=now, oldest=now - CLOCK_SKEW)
        if witness.name not in seen.current:
            raise RefusedError(
                Reason.SIGNATURE_MISSING,
                f"witness {witness.name} did not cosign with all of its keys, or the time is wrong",
                expected=", ".join(key.key_id.hex() for key in witness.keys),
                actual=", ".join(line.key_id.hex() for line in lines) or "no cosignature from these keys",
            )
        cosigned_at = seen.current[witness.name]
        self._cosignatures.take(witness.name, cosigned_at, target, lines)
        return cosigned_at


def _size(witness: IndependentWitness, answer: HttpAnswer) -> int:
    """The size of the witness's last checkpoint, from its answer with status 409."""
    if answer.kind != _SIZE or not answer.body.endswith(b"\n"):
        raise MalformedError(
            Reason.MALFORMED,
            f"witness {witness.name} refused the checkpoint without giving its own size",
            expected=f"a size as {_SIZE}",
            actual=ascii(answer.kind[:60]),
        )
    return parse_decimal(answer.body[:-1].decode("latin-1"), f"size from witness {witness.name}")


def _refusal(witness: IndependentWitness, answer: HttpAnswer) -> KeyquorumError:
    said = answer.body[:200].decode("latin-1").strip()
    if answer.status == 422:
        return RefusedError(
            Reason.LEDGER_FORK,
            f"witness {witness.name} has cosigned a different history of this ledger",
            expected="a history that this one extends",
            actual=ascii(said),
            next_step="Ask the witness's operator for the cosigned checkpoint. With this log's own it proves a fork",
        )
    if answer.status in (403, 404):
        return RefusedError(
            Reason.LEDGER_ORIGIN,
            f"witness {witness.name} does not know this log",
            expected="200",
            actual=f"{answer.status} {said!a}",
            next_step="Give the witness's operator the log's verifier keys in log.vkey",
        )
    return UnavailableError(
        Reason.UNAVAILABLE,
        f"witness {witness.name} did not cosign",
        expected="200",
        actual=f"{answer.status} {said!a}",
    )
