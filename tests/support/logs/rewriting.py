"""Rules for ``scene.wire`` that delay an answer, or let a custodian sign a false statement."""

from contextlib import ExitStack
from functools import partial

from keyquorum_core.changes.statement import LedgerStatement


def before_next_answer(scene, rpc, meanwhile):
    """The next answer of this call is held back until the coroutine function ``meanwhile`` has returned."""

    async def hold(_answer):
        if rule in scene.wire.rules:
            rule.end()
            await meanwhile()

    rule = scene.wire.rewrite(rpc, hold)


def restate(scene, names, change):
    """These custodians sign ``change(statement)`` when the coordinator asks for their state.

    The lie lasts until the end of its ``with`` block, or of the test.
    """

    def sign_false_statement(name, signed):
        signed.statement = change(LedgerStatement.peek(signed.statement)).sign(scene.committee.nodes[name].identity)

    rules = ExitStack()
    for name in names:
        rules.enter_context(scene.wire.rewrite("LedgerCopies/State", partial(sign_false_statement, name), at=name))
    return rules
