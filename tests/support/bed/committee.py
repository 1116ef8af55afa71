"""The small test bed: newly founded custodians in this process, and a ledger in memory."""

import copy
import shutil
import time

from tests.support.custodian import THREE, TWO_OF_THREE, Committee, build_committee, new_roster
from tests.support.samples.snapshots import snapshot
from tests.support.scenes.transitions import approve, asked, enter_offers

_FOUNDING = ("roster.json", "policy.json", "reference-values.json", "inventory.json")


def found_committee(folder, custodians=THREE, rule=TWO_OF_THREE, *, clock=time.time, **settings) -> Committee:
    """Creates custodians whose first roster sets the lowest minimum cluster version, or ``oldest_release``.

    The roster and the operators' documents are committed in the ledger when the first custodian is opened. If a real
    coordinator keeps the ledger instead, call :meth:`Committee.leave_ledger_to_coordinator` before that.
    """
    committee = build_committee(folder, custodians, rule, clock=clock, **settings)
    committee.founding = tuple((folder / name).read_bytes() for name in _FOUNDING)
    return committee


def committee_with_key(
    folder, custodians=THREE, rule=TWO_OF_THREE, *, clock=time.time, policy=None, **settings
) -> Committee:
    """Like :func:`found_committee`, but the custodians are open and hold ``key-1``. They are a snapshot's copy."""
    saved = snapshot(committee_with_key, repr((custodians, rule, policy, settings, clock is time.time or clock())))
    if not saved.is_built:
        original = found_committee(saved.folder, custodians, rule, clock=clock, **settings)
        original.generate(policy=policy)
        original.close()
        saved.value = original
    committee = saved.value.copy(folder, clock)
    committee.open_all()
    return committee


def copy_of_committee(build, folder, *arguments) -> Committee:
    """An open copy of the committee that ``build(folder, *arguments)`` returns, with a copy of its clock."""
    saved = snapshot(build, *arguments)
    if not saved.is_built:
        original = build(saved.folder, *arguments)
        original.close()
        saved.value = original
    committee = saved.value.copy(folder, copy.copy(saved.value.clock))
    committee.open_all()
    return committee


def change_roster(committee: Committee, **changes) -> None:
    """Restarts all custodians with the next roster, and commits it.

    ``changes`` are the arguments of :func:`new_roster`. A replaced custodian loses its folder.
    """
    committee.open_all()
    committee.close()
    if replaced := changes.get("replace"):
        shutil.rmtree(committee.directory(replaced))
    new_roster(committee, **changes)
    commit_roster(committee)


def commit_roster(committee: Committee) -> None:
    """Commits the roster that the custodians have installed, with their handovers and confirmations.

    Every admin who is asked confirms that the departed custodians have stopped. This also approves their replacements.
    """
    nodes = committee.open_all().values()
    committee.commit(committee.roster_envelope)
    enter_offers(committee, *committee.ids)
    committee.commit()
    for node in nodes:
        if asked(node, "lost-custodian"):
            approve(node, "lost-custodian")
            node.reader.settle()  # on a clock that stands still, the next cosignatures are not new
    committee.commit()
    enter_offers(committee, *committee.ids)
    committee.commit()
