"""The lies that custodians tell in ceremonies.

For each kind of ceremony, each phase and each way of lying, there is either a lie or the reason why none is possible.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import rfc8785

from keyquorum_core.ceremony.make import PARTS_TYPE, EpochCertificate
from keyquorum_core.ceremony.parts import (
    CEREMONY_KEY_TYPE,
    shared_indices,
)
from keyquorum_core.ceremony.plan import CeremonyPlan
from keyquorum_core.ceremony.rebuild import (
    Gift,
    seal_gift,
)
from keyquorum_core.ceremony.states import MAKING, REBUILDING, CeremonyKind, CeremonyStep
from keyquorum_core.crypto.hpke import RecipientKey, Suite
from keyquorum_core.crypto.signing import Identity, peek_payload
from keyquorum_core.derivation import encode_contributions
from keyquorum_protos.v1 import custodian_pb2 as pb
from tests.support.faults.ceremony_twins import VICTIM, Behaviour, Lie, Phase, Twin, is_late, is_silent, pretends

__all__ = ["IMPOSSIBLE", "LIES", "cells"]

_Table = dict[CeremonyStep, dict[Behaviour, dict[str, Lie]]]

ABSENT: dict[Behaviour, dict[str, Lie]] = {
    Behaviour.SILENT: {"": is_silent},
    Behaviour.LATE: {"": is_late},
}

# -- making ------------------------------------------------------------------------------------------------------------


def _a_forged_key(twin: Twin, answer: pb.ProposeResponse) -> Any:
    payload = peek_payload(answer.statement, CEREMONY_KEY_TYPE, "ceremony key")
    answer.statement = twin.signed(CEREMONY_KEY_TYPE, payload, Identity.generate())
    return answer


def _sealed_to_other_keys(twin: Twin, answer: Any) -> Any:
    keys = {name: key.digest for name, key in twin.keys.items()}
    return twin.header(tuple(twin.parts().values()), keys={**keys, VICTIM: "0" * 64})


def _an_old_header(twin: Twin, answer: Any) -> Any:
    old = twin.earlier
    return twin.header(tuple(twin.parts(old).values()), plan_digest=old.digest)


def _a_part_short(twin: Twin, answer: Any) -> Any:
    shared = shared_indices(twin.plan.quorum, twin.me, VICTIM)
    return twin.instead(encode_contributions(dict.fromkeys(shared[1:], b"\1" * 32)))


def _parts_of_all_seeds(twin: Twin, answer: Any) -> Any:
    return twin.instead(encode_contributions(dict.fromkeys(range(twin.plan.quorum.seed_count), b"\1" * 32)))


def _a_part_twice(twin: Twin, answer: Any) -> Any:
    entry = encode_contributions({shared_indices(twin.plan.quorum, twin.me, VICTIM)[0]: b"\1" * 32})
    return twin.instead(entry + entry)


def _a_forged_header(twin: Twin, answer: pb.ShareResponse) -> Any:
    payload = peek_payload(answer.header, PARTS_TYPE, "header")
    answer.header = twin.signed(PARTS_TYPE, payload, Identity.generate())
    return answer


def _another_seed(twin: Twin, answer: Any) -> Any:
    stated = twin.commitments(answer)
    changed = {**stated.commitments, min(stated.commitments): b"\1" * 32}
    return twin.commits(replace(stated, commitments=changed))


def _another_header(twin: Twin, answer: Any) -> Any:
    """As if :data:`VICTIM` had signed two."""
    stated = twin.commitments(answer)
    return twin.commits(replace(stated, headers={**stated.headers, VICTIM: "0" * 64}))


def _one_fewer_present(twin: Twin, answer: Any) -> Any:
    stated = twin.commitments(answer)
    return twin.commits(replace(stated, headers={n: h for n, h in stated.headers.items() if n != VICTIM}))


def _too_few(twin: Twin, answer: Any) -> Any:
    stated = twin.commitments(answer)
    kept = {index: each for index, each in stated.commitments.items() if index != min(stated.commitments)}
    return twin.commits(replace(stated, commitments=kept))


def _too_many(twin: Twin, answer: Any) -> Any:
    stated = twin.commitments(answer)
    extra = next(index for index in range(twin.plan.quorum.seed_count) if index not in stated.commitments)
    return twin.commits(replace(stated, commitments={**stated.commitments, extra: b"\1" * 32}))


def _one_twice(twin: Twin, answer: Any) -> Any:
    tree = json.loads(twin.commitments(answer).to_payload())
    tree["commitments"] = [tree["commitments"][0], *tree["commitments"]]
    return twin.commits(rfc8785.dumps(tree))


def _for_plan(which: Callable[[Twin], CeremonyPlan]) -> Lie:
    def lie(twin: Twin, answer: Any) -> Any:
        return twin.commits(replace(twin.commitments(answer), plan_digest=which(twin).digest))

    return lie


def _certifies(change: Callable[[Twin, EpochCertificate], EpochCertificate]) -> Lie:
    def lie(twin: Twin, answer: Any) -> Any:
        return twin.certifies(change(twin, twin.certificate(answer)).to_payload())

    return lie


def _listing(change: Callable[[tuple[bytes, ...]], tuple[bytes, ...]]) -> Lie:
    return _certifies(lambda twin, found: replace(found, commitments=change(found.commitments)))


def _half_signed(twin: Twin, answer: Any) -> Any:
    tree = json.loads(answer.certificate)
    tree["signatures"] = tree["signatures"][:1]
    return pb.ConfirmResponse(certificate=json.dumps(tree, separators=(",", ":")).encode())


_MAKE: _Table = {
    CeremonyStep.PROPOSE: {
        Behaviour.EQUIVOCATING: {
            "in another's name": lambda t, a: t.proposes(a, custodian=VICTIM),
            "forged": _a_forged_key,
            "not a key": lambda t, a: t.proposes(a, hpke=b"not a key"),
            "a key of another suite": lambda t, a: t.proposes(
                a, hpke=RecipientKey.generate(Suite.MLKEM1024_P384).public
            ),
        },
        Behaviour.REPLAYING: {"": lambda t, a: t.proposes(a, plan_digest=t.earlier.digest)},
        Behaviour.WRONG_EPOCH: {"": lambda t, a: t.proposes(a, plan_digest=t.next_epoch.digest)},
    },
    CeremonyStep.SHARE: {
        Behaviour.EQUIVOCATING: {
            "sealed to other keys": _sealed_to_other_keys,
            "other parts to one": lambda t, a: t.header(tuple({**t.parts(), VICTIM: t.parts()[VICTIM]}.values())),
            "in another's name": lambda t, a: t.header(tuple(t.parts().values()), custodian=VICTIM),
            "forged": _a_forged_header,
        },
        Behaviour.REPLAYING: {
            "header": _an_old_header,
            "parts": lambda t, a: t.header(tuple(t.parts(t.earlier).values())),
        },
        Behaviour.WRONG_EPOCH: {"": lambda t, a: t.header(tuple(t.parts().values()), plan_digest=t.next_epoch.digest)},
        Behaviour.SHORT_LIST: {
            "of parts": _a_part_short,
            "of co-holders": lambda t, a: t.header(tuple(each for to, each in t.parts().items() if to != VICTIM)),
        },
        Behaviour.LONG_LIST: {"": _parts_of_all_seeds},
        Behaviour.DUPLICATE_INDEX: {"": _a_part_twice},
    },
    CeremonyStep.DELIVER: {
        Behaviour.EQUIVOCATING: {
            "about a seed": _another_seed,
            "about a header": _another_header,
            "about who is there": _one_fewer_present,
        },
        Behaviour.REPLAYING: {"": _for_plan(lambda twin: twin.earlier)},
        Behaviour.WRONG_EPOCH: {"": _for_plan(lambda twin: twin.next_epoch)},
        Behaviour.SHORT_LIST: {"": _too_few},
        Behaviour.LONG_LIST: {"": _too_many},
        Behaviour.DUPLICATE_INDEX: {"": _one_twice},
    },
    CeremonyStep.CONFIRM: {
        Behaviour.EQUIVOCATING: {"": _listing(lambda found: (b"\1" * 32, *found[1:])), "half signed": _half_signed},
        Behaviour.REPLAYING: {"": _certifies(lambda twin, found: replace(found, plan=twin.earlier))},
        Behaviour.WRONG_EPOCH: {"": _certifies(lambda twin, found: replace(found, plan=twin.next_epoch))},
        Behaviour.SHORT_LIST: {"": _listing(lambda found: found[:-1])},
        Behaviour.LONG_LIST: {"": _listing(lambda found: (*found, b"\1" * 32))},
        Behaviour.DUPLICATE_INDEX: {"": _listing(lambda found: (found[0], found[0], *found[2:]))},
    },
    CeremonyStep.ACTIVATE: {Behaviour.EQUIVOCATING: {"": pretends}},
}

# -- rebuilding --------------------------------------------------------------------------------------------------------


def _another_blob(twin: Twin, answer: Any) -> Any:
    (gift, _), (_, sealed) = (seal_gift(twin.plan, twin.me, twin.seeds(twin.plan.epoch), twin.to) for _ in range(2))
    return twin.gives(gift, sealed)


def _an_old_blob(twin: Twin, answer: Any) -> Any:
    _, sealed = seal_gift(twin.earlier, twin.me, twin.seeds(twin.plan.epoch), twin.to)
    return twin.gives(Gift(twin.plan.digest, twin.me, twin.plan.target, hashlib.sha256(sealed).hexdigest()), sealed)


_REBUILD_TARGET: _Table = {
    CeremonyStep.PROPOSE: {
        Behaviour.EQUIVOCATING: {
            "in another's name": lambda t, a: t.requests(a, custodian=VICTIM),
            "forged": lambda t, a: t.requests(a, by=Identity.generate()),
            "not a key": lambda t, a: t.requests(a, hpke=b"not a key"),
        },
        Behaviour.REPLAYING: {
            "of another ceremony": lambda t, a: t.requests(a, plan_digest=t.earlier.digest),
            "of another day": lambda t, a: t.requests(a, time=t.now - 86400),
        },
        Behaviour.WRONG_EPOCH: {"": lambda t, a: t.requests(a, plan_digest=t.next_epoch.digest)},
    },
    CeremonyStep.RESTORE: {
        Behaviour.EQUIVOCATING: {
            "about the certificate": lambda t, a: t.rebuilt(a, certificate="0" * 64),
            "in another's name": lambda t, a: t.rebuilt(a, custodian=VICTIM),
            "about a stranger": lambda t, a: t.rebuilt(a, wrong={"xx-1": 1}),
        },
        Behaviour.REPLAYING: {"": lambda t, a: t.rebuilt(a, plan_digest=t.earlier.digest)},
        Behaviour.WRONG_EPOCH: {"": lambda t, a: t.rebuilt(a, plan_digest=t.next_epoch.digest)},
        Behaviour.SHORT_LIST: {"": lambda t, a: t.rebuilt(a, seeds=len(t.plan.quorum.indices_of(t.me)) - 1)},
        Behaviour.LONG_LIST: {"": lambda t, a: t.rebuilt(a, seeds=t.plan.quorum.seed_count)},
    },
}
_REBUILD_GIVER: _Table = {
    CeremonyStep.PROPOSE: {},
    CeremonyStep.GIVE: {
        Behaviour.EQUIVOCATING: {
            "wrong seeds": lambda t, a: t.gives_seeds(dict.fromkeys(t.seeds(t.plan.epoch), b"\1" * 32)),
            "another blob": _another_blob,
        },
        Behaviour.REPLAYING: {
            "statement": lambda t, a: t.gives_seeds(t.seeds(t.plan.epoch), t.earlier),
            "blob": _an_old_blob,
        },
        Behaviour.WRONG_EPOCH: {"": lambda t, a: t.gives_seeds(t.seeds(t.plan.epoch), t.next_epoch)},
        Behaviour.SHORT_LIST: {"": lambda t, a: t.gives_bytes(b"")},
        Behaviour.LONG_LIST: {"": lambda t, a: t.gives_bytes(encode_contributions(t.seeds(t.plan.epoch)))},
        Behaviour.DUPLICATE_INDEX: {"": lambda t, a: t.gives_bytes(2 * encode_contributions(t.shared()))},
    },
}

# -- destroying --------------------------------------------------------------------------------------------------------

_DESTROY: _Table = {
    CeremonyStep.PROPOSE: {
        Behaviour.EQUIVOCATING: {"": lambda t, a: t.consents(custodian=VICTIM)},
        Behaviour.REPLAYING: {"": lambda t, a: t.consents(plan_digest=t.earlier.digest)},
        Behaviour.WRONG_EPOCH: {"": lambda t, a: t.consents(plan_digest=t.next_epoch.digest)},
    },
    CeremonyStep.ERASE: {
        Behaviour.EQUIVOCATING: {"": lambda t, a: t.erased(a, custodian=VICTIM)},
        Behaviour.REPLAYING: {"": lambda t, a: t.erased(a, plan_digest=t.earlier.digest)},
        Behaviour.WRONG_EPOCH: {"": lambda t, a: t.erased(a, plan_digest=t.next_epoch.digest)},
    },
}

# -- the matrix --------------------------------------------------------------------------------------------------------

_TABLES: dict[Phase, dict[Behaviour, dict[str, Lie]]] = {
    **{Phase(kind, step): lies for kind in sorted(MAKING) for step, lies in _MAKE.items()},
    **{Phase(kind, step, target=True): lies for kind in sorted(REBUILDING) for step, lies in _REBUILD_TARGET.items()},
    **{Phase(kind, step): lies for kind in sorted(REBUILDING) for step, lies in _REBUILD_GIVER.items()},
    **{Phase(CeremonyKind.DESTROY, step): lies for step, lies in _DESTROY.items()},
}
LIES: dict[Phase, dict[Behaviour, dict[str, Lie]]] = {phase: {**lies, **ABSENT} for phase, lies in _TABLES.items()}

_SAYS_NOTHING = "its answer is an empty message"
_LISTS_NOTHING = "it names a plan, and lists nothing"
_COUNTS = "it says how many, and lists nothing"
_ONLY_IT_KNOWS = "it says how many it erased, which nobody else can know"
_LISTS = (Behaviour.SHORT_LIST, Behaviour.LONG_LIST, Behaviour.DUPLICATE_INDEX)
_OF_ANOTHER = (Behaviour.REPLAYING, Behaviour.WRONG_EPOCH)


def _nothing_to_say(kind: CeremonyKind, step: CeremonyStep, *, target: bool) -> dict[Behaviour, str]:
    if step is CeremonyStep.ACTIVATE:
        return dict.fromkeys((*_OF_ANOTHER, *_LISTS), _SAYS_NOTHING)
    if step is CeremonyStep.ERASE:
        return dict.fromkeys(_LISTS, _ONLY_IT_KNOWS)
    if step is CeremonyStep.RESTORE:
        return {Behaviour.DUPLICATE_INDEX: _COUNTS}
    if step is CeremonyStep.PROPOSE and kind in REBUILDING and not target:
        return dict.fromkeys((Behaviour.EQUIVOCATING, *_OF_ANOTHER, *_LISTS), _SAYS_NOTHING)
    if step is CeremonyStep.PROPOSE:
        return dict.fromkeys(_LISTS, _LISTS_NOTHING)
    return {}


IMPOSSIBLE: dict[Phase, dict[Behaviour, str]] = {
    phase: _nothing_to_say(phase.kind, phase.step, target=phase.target) for phase in LIES
}
"""The ways of lying that are impossible in a phase, each with the reason."""


def cells(phase: Phase) -> dict[str, tuple[Behaviour, Lie]]:
    """Every lie of a phase by its name."""
    return {
        " ".join(filter(None, (behaviour, name))): (behaviour, lie)
        for behaviour, named in LIES[phase].items()
        for name, lie in named.items()
    }
