"""The steps that an honest custodian may take under one roster (docs/spec/proof.md).

The proof and the simulation share these guards. A *world* answers their questions: with formulas in the proof, and
with what real custodians have done in the simulation. A *history* is a sequence of leaves.
"""


def may_accept(world, custodian, history):
    """It replaces its accepted history only with one that extends it."""
    return world.is_prefix(world.accepted(custodian), history)


def may_cosign(world, custodian, history):
    """It cosigns only what it has accepted."""
    return world.is_prefix(history, world.accepted(custodian))


def may_decide(world, custodian, history, deciding_set):
    """Each member of a deciding set has voted for the history. Its own vote is what it could cosign."""

    def has_voted(member):
        own_vote = world.both(member == custodian, may_cosign(world, custodian, history))
        cosignature = world.any_cosigned(member, lambda cosigned: world.is_prefix(history, cosigned))
        return world.either(own_vote, cosignature)

    return world.all_members(deciding_set, has_voted)
