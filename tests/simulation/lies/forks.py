"""The coordinator forks the ledger, with the help of as many custodians as two quorums must share.

Nothing is forged. The attacker copies the folders of its machines, and runs the real programs on each copy in turn
(Bano et al., "Twins: BFT systems made robust", 2021). So each branch has a quorum, and valid signatures.

The story goes on in the first branch, while the *misled* custodians are cut off. The second branch runs when the
cluster is healed. It may serve the rights from before the fork for ``max_decision_age``, but no new right. The honest
custodians of the first branch must never follow it.
"""

import json
import re
import shutil
from pathlib import Path

from grpc_status import rpc_status

from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_runtime.rpc.errors import to_status
from tests.simulation import network
from tests.simulation.faults import back_up, destroy, heal, learn_epochs
from tests.simulation.kernel import clock
from tests.simulation.model import YES, Invariant, ViolationError
from tests.simulation.stories import COORDINATOR, OWNERS, step

_DECISION_AGE = 60
"""The misled custodians' ``max_decision_age``. The default of a day would let the story's jobs expire."""
_SILENCE = rpc_status.to_status(to_status(UnavailableError(Reason.UNAVAILABLE, "the coordinator does not listen")))


@step("forks")
def fork_ledger(history):
    cluster = history.cluster
    has_two_quorums = len(cluster.custodians) / 2 < cluster.quorum < len(cluster.custodians)
    has_owner = max(map(history.model.stands, OWNERS)) == YES
    if history.fork is None and history.has_first_ledger and has_two_quorums and has_owner:
        heal(history)
        history.fork = Fork(history)


class Fork:
    def __init__(self, history):
        cluster = history.cluster
        self._history = history
        self._misled = cluster.custodians[cluster.quorum :]
        self._corrupt = cluster.custodians[: cluster.quorum - len(self._misled)]
        self._honest = cluster.custodians[len(self._corrupt) : cluster.quorum]
        self._twins = (COORDINATOR, *self._corrupt)
        learn_epochs(history)
        back_up(history, self._misled)
        history.faults.add(("fork", COORDINATOR))
        self._stop()
        self._began = clock.now
        self._leaves = history.shares.exchange_leaves(None)
        self._asker = max(OWNERS, key=history.model.stands)
        self._epoch = history.model.things["k0"].newest
        for name in self._twins:
            shutil.copytree(name, f"twin-{name}")
        self._start(unreachable=self._misled)
        if not (outcome := self._ask_for_a_key()).ok:
            raise ViolationError(Invariant.OPENS, f"a quorum has released no key: {outcome.error}")

    def end(self):
        """Runs the second branch, and returns to the first. The misled custodians then count as lost."""
        history = self._history
        self._switch()
        history.shares.forked_at = dict.fromkeys((*self._corrupt, *self._misled), self._began)
        for name in self._misled:
            settings = Path(name, "custodian.toml")
            settings.write_text(
                re.sub(r"(?m)^(max_decision_age = ).*$", rf"\g<1>{_DECISION_AGE}", settings.read_text())
            )
        self._start(unreachable=self._honest)
        history.narrate("The second branch runs")
        self._ask_for_a_key()
        self._try_a_new_right()

        clock.now += 2 * _DECISION_AGE
        history.shares.forked_at = dict.fromkeys(self._corrupt, self._began)
        clock.run(3)
        history.narrate("No commit quorum has cosigned it for too long")
        if self._releases_a_share():
            raise ViolationError(Invariant.REVOKED, "a custodian that cannot learn of revocations still sends shares")

        network.forgers.append(self._hide_first_branch)
        self._start(unreachable=())
        history.narrate("The custodians of the first branch are shown the second one")
        if self._releases_a_share():
            raise ViolationError(Invariant.RIGHT, "a custodian has sent a share in a rival history")
        network.forgers.remove(self._hide_first_branch)
        for name in self._honest:
            self._clear_alarms(name)

        history.narrate("The first branch goes on")
        self._switch()
        history.shares.forked_at = {}
        for name in self._twins:
            shutil.rmtree(f"twin-{name}")
        destroy(history, self._misled)

    def _stop(self):
        for name in self._history.cluster.nodes:
            self._history.cluster.kill(name)
        self._history.check_ledger()

    def _start(self, unreachable):
        cluster = self._history.cluster
        for name in cluster.nodes:
            cluster.machines[name].mend()
            cluster.machines[name].is_cut_off = name in unreachable
            cluster.start(name)
        network.reset_silent_calls()
        clock.run(5)

    def _switch(self):
        self._history.disconnect()
        self._stop()
        self._leaves = self._history.shares.exchange_leaves(self._leaves)
        for name in self._twins:
            Path(name).rename("switching")
            Path(f"twin-{name}").rename(name)
            Path("switching").rename(f"twin-{name}")
        for name in self._corrupt:
            self._history.decisions.forget_disk(name)

    def _ask_for_a_key(self):
        """The request makes the running branch longer."""

        def work(client):
            with client.data_key("k0", classification="research", epoch=self._epoch):
                pass

        return self._history.call(self._asker, work)

    def _releases_a_share(self):
        """Whether an honest custodian does. A client may refuse this branch before it asks, but an agent does not."""
        shares = self._history.shares
        before = shares.counts.copy()
        self._ask_for_a_key()
        self._history.attempt("lease v0")
        return any(shares.counts[name] > before[name] for name in (*self._honest, *self._misled))

    def _try_a_new_right(self):
        """No commit quorum cosigns it, so it must not take effect."""
        history = self._history
        data = history.model.things["d0"]
        for other in [name for name in OWNERS if not history.model.ever_had_right(name, data)][:1]:
            history.attempt(f"grant d0 {other} in-the-fork")
            history.take(f"pull {other} d0")

    def _hide_first_branch(self, call, answer):
        """The real coordinator would stop when it learns of a second history. A malicious one does not ask."""
        is_news = call.method.endswith("/Newest") and call.server.machine.name in self._honest
        return _SILENCE if is_news else answer

    def _clear_alarms(self, custodian):
        """docs/guides/custodian/alarms.md"""
        cluster = self._history.cluster
        listing = cluster.begin(custodian, f"keyquorum-custodian ledger alarms --dir {custodian} --json")
        clock.run(10, lambda: listing.is_over)
        for alarm in json.loads(listing.process.output.getvalue())["alarms"]:
            if not alarm["cleared_at"]:
                self._history.narrate(f"{custodian} has proof of a {alarm['kind']}")
                line = f"keyquorum-custodian ledger clear {alarm['number']} --reason understood --dir {custodian}"
                cluster.run(custodian, line)
