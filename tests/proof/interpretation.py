"""Evaluates the formulas of ``model.py`` on real custodians, histories and commit quorums.

The solver shows what holds in every world that satisfies the formulas. This module says whether one finite world does.
It walks the same z3 terms, so it has no copy of an axiom or a guard.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import cache
from itertools import product

import z3

from keyquorum_core.commit_quorums import is_commit_quorum
from tests.proof import model
from tests.support.samples.quorums import qualifies, subsets

AXIOMS = z3.And(model.axioms(model.ALL))


@dataclass(frozen=True)
class World:
    """The values of each sort and the meaning of each symbol, by their names in the model."""

    sorts: Mapping[str, Collection]
    symbols: Mapping[str, Callable]

    def defining(self, symbols):
        return World(self.sorts, {**self.symbols, **symbols})

    def satisfies(self, formula):
        return _compiled(formula)(self, ())


def is_prefix(earlier, later):
    return later[: len(earlier)] == earlier


def world_of(custodians, malicious, commit_quorums, histories=((),)):
    """A history is a tuple of ledger entries, and a commit quorum is a set of custodian ids."""
    sorts = {model.Custodian: custodians, model.History: histories, model.DecidingSet: commit_quorums}
    symbols = {
        model.is_prefix: is_prefix,
        model.is_honest: lambda custodian: custodian not in malicious,
        model.is_member: lambda custodian, members: custodian in members,
        model.EMPTY.decl(): lambda: (),
    }
    return World(by_name(sorts), by_name(symbols))


def by_name(meanings):
    return {declaration.name(): meaning for declaration, meaning in meanings.items()}


def minimal(sets):
    return [members for members in sets if not any(other < members for other in sets)]


def commit_quorums_of(quorum):
    """The minimal sets that the product's ``is_commit_quorum`` accepts. Their supersets can only overlap more."""
    return minimal([members for members in map(frozenset, subsets(quorum.ids)) if is_commit_quorum(quorum, members)])


def attackers_of(quorum):
    """The maximal sets that are not a quorum. They come from the specification's definition, not from the product."""
    rule = quorum.rule
    sets = [
        members for members in map(frozenset, subsets(quorum.ids)) if not qualifies(rule, quorum.committee, members)
    ]
    return [members for members in sets if not any(members < other for other in sets)]


def _compile(term):
    """Returns a function of a world and the values of the bound variables, of which the innermost comes first."""
    if z3.is_var(term):
        index = z3.get_var_index(term)
        return lambda world, bound: bound[index]
    if z3.is_quantifier(term):
        return _compile_quantifier(term)
    parts = [_compile(child) for child in term.children()]
    if term.decl().kind() == z3.Z3_OP_UNINTERPRETED:
        name = term.decl().name()
        return lambda world, bound: world.symbols[name](*[part(world, bound) for part in parts])
    return _OPERATORS[term.decl().kind()](*parts)


def _compile_quantifier(term):
    sorts = [term.var_sort(index).name() for index in reversed(range(term.num_vars()))]
    body = _compile(term.body())
    combine = all if term.is_forall() else any

    def evaluate(world, bound):
        return combine(body(world, values + bound) for values in product(*(world.sorts[sort] for sort in sorts)))

    return evaluate


_compiled = cache(_compile)

_OPERATORS = {
    z3.Z3_OP_TRUE: lambda: lambda *given: True,
    z3.Z3_OP_FALSE: lambda: lambda *given: False,
    z3.Z3_OP_NOT: lambda part: lambda *given: not part(*given),
    z3.Z3_OP_AND: lambda *parts: lambda *given: all(part(*given) for part in parts),
    z3.Z3_OP_OR: lambda *parts: lambda *given: any(part(*given) for part in parts),
    z3.Z3_OP_IMPLIES: lambda premise, conclusion: lambda *given: not premise(*given) or conclusion(*given),
    z3.Z3_OP_EQ: lambda left, right: lambda *given: left(*given) == right(*given),
    z3.Z3_OP_ITE: lambda test, then, otherwise: lambda *given: (then if test(*given) else otherwise)(*given),
}
