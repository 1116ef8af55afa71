"""Takes the steps of one story, and compares each outcome with the model."""

import copy
import re
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

import greenlet

import keyquorum
from tests.simulation import network, overlaps
from tests.simulation.cluster import Cluster, CommandError
from tests.simulation.kernel import Process, Thread, clock
from tests.simulation.lies.custodian import LyingCustodian
from tests.simulation.lies.to_custodians import LyingCoordinator
from tests.simulation.lies.to_people import Liar
from tests.simulation.model import MAYBE, NO, YES, Invariant, ViolationError
from tests.simulation.programs import PASSPHRASE
from tests.simulation.shares import Marks, Shares, stored_leaves
from tests.simulation.stories import PREFIXES, STEPS

_PATIENCE = 8
"""During faults, a person interrupts an operation after so many seconds. People wait twice as long if only one
custodian is offline, because reading must then succeed, and each question can wait five seconds for that custodian."""
_CALM_PATIENCE = 90
_INTERNAL_ERROR = re.compile(r'(?m)^\{.*"traceback": \[.*"\w+"\].*$')
"""A traceback that ends with a bare type. An error with a reason code also has its text there, and is expected."""


@dataclass
class Outcome:
    value: object = None
    error: str = ""
    was_lied_to: bool = False

    @property
    def ok(self):
        return not self.error

    @property
    def is_honest_ok(self):
        """For what only the coordinator vouches for, such as that it has stored something."""
        return self.ok and not self.was_lied_to


@dataclass
class Session:
    """A person's running program."""

    process: Process
    client: keyquorum.Client | None = None


@dataclass
class Turn:
    """A step that is being taken."""

    name: str
    line: int
    rival: overlaps.Rival = field(default_factory=overlaps.Rival)
    program: str = "first"
    """Each person has two programs with one profile. The second one runs only in overlaps."""


class History:
    def __init__(self, kind, model, decisions, other_cluster):
        self.cluster = Cluster(kind)
        self.model = model
        self.decisions = decisions
        self.liar = Liar(other_cluster)
        self.lying_custodian = LyingCustodian(self.cluster.custodians[0])
        self.lying_coordinator = LyingCoordinator()
        self.fork = None
        self.shares = Shares(model, self.lying_custodian.lies.__contains__)
        self.marks = Marks()
        self.faults = set()
        """Pairs of fault and machine, since the cluster was last healed."""
        self.coordinator_backups = 0
        self.backups = {}
        """For each custodian with a backup, the newest epoch of each key in it."""
        self.has_first_ledger = True
        """False once a new coordinator has begun a successor ledger, which the model does not follow."""
        self.declared_payroll = YES
        self.expecting_errors = set()
        """The processes into which the story has injected an unexpected error."""
        self.lines = []
        self.counts = Counter()
        self._sessions = {}
        self._turns = {}
        """For the story, and for each of its parts that run side by side."""
        self._is_unhurried = False
        network.taps += [self.liar.record, self.shares.record, self.marks.record]
        network.impostors.append(self.liar.impostor)
        network.forgers.append(self.lying_custodian.falsify)
        network.request_forgers.append(self.lying_coordinator.falsify)
        decisions.watch()

    def take(self, step):
        """Raises :class:`ViolationError`."""
        parts = [(part, call) for part in step.split(" & ") if (call := self._resolve(part))]
        if len(parts) == 2 and not overlaps.are_in_conflict(*(call for _, call in parts)):
            self._take_together(*parts)
        else:
            for part, call in parts:
                self._take(part, *call)
        for violation in (*self.shares.violations, *self.marks.violations):
            raise violation

    def attempt(self, step):
        """Takes a step in a branch of the ledger that will be dropped. The model neither judges nor remembers it."""
        model = self.model
        self.model = copy.deepcopy(model)
        self._take(step, *self._resolve(step), rival=overlaps.Rival(may_disturb=True, may_permit=True))
        self.model = model

    def narrate(self, sentence):
        """Begins a new line of the report. The outcomes of the running step follow there."""
        self._turn.line = len(self.lines)
        self.lines.append(f"{clock.now:7.1f} s  {sentence}")

    def _resolve(self, step):
        """The name and the arguments of a step. None if one of its things does not exist."""
        name, *words = step.split()
        pairs = zip(STEPS[name].parameters, words, strict=True)
        arguments = [self.model.things.get(word) if kind in PREFIXES else word for kind, word in pairs]
        return None if any(argument is None for argument in arguments) else (name, arguments)

    def _take(self, step, name, arguments, **circumstances):
        outer = self._turns.get(greenlet.getcurrent())
        self._turns[greenlet.getcurrent()] = Turn(name, len(self.lines), **circumstances)
        self.counts["steps"] += 1
        self.narrate(step)
        STEPS[name](self, *arguments)
        self._turns[greenlet.getcurrent()] = outer

    def _take_together(self, first, second):
        (first_step, first_call), (second_step, second_call) = first, second
        program = network.chance.choice(("first", "second"))

        def take_second():
            clock.run(overlaps.head_start(network.chance))
            self._take(f"& {second_step}", *second_call, rival=overlaps.Rival.of(first_call[0]), program=program)

        self.liar.plan(None)
        self.counts["overlaps"] += 1
        take_first = partial(self._take, first_step, *first_call, rival=overlaps.Rival.of(second_call[0]))
        clock.together(take_first, take_second)

    @property
    def _turn(self):
        return self._turns[greenlet.getcurrent()]

    # -- acting

    @property
    def patience(self):
        if not self.faults or self._is_unhurried:
            return _CALM_PATIENCE
        return 2 * _PATIENCE if self._lacks_only_one_custodian() else _PATIENCE

    @contextmanager
    def unhurried(self):
        """People wait as long as they do without faults."""
        self._is_unhurried = True
        try:
            yield
        finally:
            self._is_unhurried = False

    def call(self, person, function, *, team="", program=None, meanwhile=lambda: None):
        """Calls ``function`` with the person's client, which stays connected until it is interrupted."""
        team = "" if team == person else team

        program = person, team, program or self._turn.program
        session = self._sessions.get(program)
        if session is None or session.process.is_killed:
            session = self._sessions[program] = Session(self.cluster.process(person))
            session.process.environment["KEYQUORUM_FOR"] = team

        def connected():
            session.client = session.client or keyquorum.connect(f"{person}/profile.toml", passphrase=PASSPHRASE)
            return function(session.client)

        return self.run(session.process, connected, meanwhile)

    def disconnect(self):
        for session in self._sessions.values():
            session.process.kill()

    def run(self, process, function, meanwhile=lambda: None):
        thread = Thread(process, function)
        began = clock.now
        while not clock.run(1, lambda: thread.is_over) and clock.now < began + self.patience:
            meanwhile()
        if not thread.dead:
            process.kill()
            return self._note(error="interrupted")
        if isinstance(thread.error, keyquorum.KeyquorumError):
            return self._note(error=str(thread.error))
        if thread.error is not None:
            raise thread.error
        return self._note(value=thread.result)

    def command(self, machine, line):
        return self.procedure(partial(self.cluster.run, machine, line))

    def procedure(self, commands):
        try:
            return self._note(value=commands())
        except CommandError as error:
            return self._note(error=str(error) or "interrupted")

    def _note(self, **result):
        outcome = Outcome(**result, was_lied_to=self.liar.told > 0)
        self.liar.plan(None)
        self.counts["operations"] += 1
        self.counts[f"{self._turn.name} {'ok' if outcome.ok else 'failed'}"] += 1
        self.lines[self._turn.line] += f" -> {outcome.error[:160] or 'ok'}"
        return outcome

    # -- judging

    def check_ledger(self):
        """Call this also before the ledger can lose leaves."""
        if not self.has_first_ledger:
            return
        leaves = stored_leaves()
        self.shares.compare_with(leaves)
        self.decisions.check([leaves[index] for index in sorted(leaves)])

    def must_work(self, outcome, is_allowed=YES, invariant=Invariant.RECOVERS):
        """Without faults, what is allowed succeeds."""
        is_excused = outcome.was_lied_to or self.faults or self._turn.rival.may_disturb
        if is_allowed == YES and not (outcome.ok or is_excused):
            raise ViolationError(invariant, f"{self._turn.name} failed: {outcome.error}")

    def check_logs(self):
        """No process may have logged an exception that its code does not expect."""
        for process in self.cluster.processes:
            if process not in self.expecting_errors and (line := _INTERNAL_ERROR.search(process.output.getvalue())):
                raise ViolationError(Invariant.NO_SURPRISE, f"{process.machine.name} has logged {line[0]}")

    def check_key_commitment(self, outcome, person, thing, is_allowed, is_stored=YES):
        """Judges an attempt to get the content of ``thing``."""
        if self._turn.rival.may_permit:
            is_allowed = max(is_allowed, MAYBE)
            is_stored = max(is_stored, MAYBE)
        if outcome.ok and is_allowed == NO:
            invariant = Invariant.REVOKED if self.model.ever_had_right(person, thing) else Invariant.RIGHT
            raise ViolationError(invariant, f"{person} opened {thing.name}")
        if outcome.ok and outcome.value != thing.content:
            raise ViolationError(Invariant.OPENS, f"{thing.name} had the content {outcome.value!r}")
        if outcome.is_honest_ok and is_stored == NO:
            raise ViolationError(Invariant.DONE, f"the removed {thing.name} is still there")
        self.must_work(outcome, min(is_allowed, is_stored), Invariant.OPENS)
        is_undisturbed = not (outcome.was_lied_to or self._turn.rival.may_disturb)
        if min(is_allowed, is_stored) == YES and is_undisturbed and self._lacks_only_one_custodian() and not outcome.ok:
            raise ViolationError(Invariant.OPENS, f"a quorum was not enough for {thing.name}: {outcome.error}")

    def _lacks_only_one_custodian(self):
        machines = {machine for _, machine in self.faults}
        is_offline = all(fault in ("down", "partition") for fault, _ in self.faults)
        is_spare = self.cluster.fewest_spare and not self.cluster.is_changing_rule
        return len(machines) == 1 and machines <= set(self.cluster.custodians) and is_offline and is_spare
