"""The rules for a valid epoch: which custodians took part, that they committed to the same values, and which seeds are
right.

Every check raises :class:`RefusedError` with ``CEREMONY`` and names custodians, index and values. The custodian at
fault is always among those named. The signed statements that contradict each other are the evidence.
"""

from __future__ import annotations

import hmac
from collections.abc import Collection, Mapping

from keyquorum_core.ceremony.make import (
    Commitments,
    EpochCertificate,
    Seed,
    before_seed,
    check_indices,
    commitment,
    commitments_to,
    refused,
    require_same,
)
from keyquorum_core.ceremony.plan import CeremonyPlan
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.commit_quorums import decisions, is_commit_quorum
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.quorum import Quorum


def check_present(plan: CeremonyPlan, present: Collection[str]) -> tuple[str, ...]:
    """Checks that the custodians present may make the epoch without the others. Returns the absent ones, sorted.

    In *generate*, all custodians must take part. In *rotate*, at most ``absent_at_most`` of the key's policy may be
    absent, and those present must be a commit quorum. Any two commit quorums share an honest custodian, which signs
    only one certificate for each epoch number. So an epoch is never made twice.
    """
    absent = check_signers(plan, present)
    # Two groups without a common honest custodian could each make this epoch, with different seeds.
    if not is_commit_quorum(plan.quorum, present):
        raise refused(
            "too few custodians are present to decide on an epoch",
            absent,
            expected=f"{decisions(plan.quorum).size} of {len(plan.quorum.ids)}, or another commit quorum",
            actual=f"present: {', '.join(sorted(present)) or 'none'}",
        )
    return absent


def check_signers(plan: CeremonyPlan, present: Collection[str]) -> tuple[str, ...]:
    """Checks what every certificate must satisfy, including those of the first release. Returns the absent custodians,
    sorted.

    The signers must be a quorum, and the absent custodians must not be one. So at least one signer is honest, and it
    signs only if :func:`check_present` allowed the ceremony.
    """
    quorum = plan.quorum
    strangers = sorted(set(present) - set(quorum.ids))
    # A coordinator could fill the ceremony with custodians of its own.
    if strangers:
        raise refused("not in the key's committee", strangers, expected=", ".join(quorum.ids))
    absent = tuple(name for name in quorum.ids if name not in present)
    if not absent:
        return ()
    allowed = plan.policy.absent_at_most if plan.kind is CeremonyKind.ROTATE else 0
    # It could leave honest custodians out, so that the others know more seeds.
    if len(absent) > allowed:
        raise refused(
            "too many custodians are absent from the ceremony",
            absent,
            expected=f"at most {allowed} absent",
            actual=f"{len(absent)} absent",
        )
    # Custodians that are no quorum could all be dishonest, and choose the seeds.
    if not quorum.is_qualified(present):
        raise _not_without(quorum, present, absent)
    # If the absent ones were a quorum, they could make the same epoch again.
    if quorum.is_qualified(absent):
        raise _not_without(quorum, present, absent)
    return absent


def _not_without(quorum: Quorum, present: Collection[str], absent: Collection[str]) -> RefusedError:
    return refused(
        "the custodians present may not make the epoch without the absent ones",
        absent,
        expected=f"{quorum.words()}, and the absent ones are not a quorum",
        actual=f"present: {', '.join(sorted(present)) or 'none'}",
    )


def check_commitments(plan: CeremonyPlan, quorum: Quorum, stated: Mapping[str, Commitments]) -> EpochCertificate:
    """Checks that each custodian committed to exactly its seeds, that all used the same headers, and that all holders
    of a seed committed to the same value.

    ``stated`` has the verified commitments by custodian. Returns the certificate that all of them then sign.
    """
    # A plan with a weaker rule would let fewer custodians make the key.
    if plan.quorum != quorum:
        raise RefusedError(Reason.CEREMONY, "ceremony plan is for another quorum", expected=quorum, actual=plan.quorum)
    absent = check_present(plan, stated)
    for name in sorted(stated):
        # A custodian could speak for another one.
        require_same("commitments in another custodian's name", name, expected=name, actual=stated[name].custodian)
        # A coordinator could replay the commitments of an earlier ceremony.
        require_same("commitments for another plan", name, expected=plan.digest, actual=stated[name].plan_digest)
        # A custodian could leave out a seed, or dictate one that it does not hold.
        check_indices("commitments", name, stated[name].commitments, set(quorum.indices_of(name)))
    # A coordinator could show custodians different groups, or different parts.
    _check_headers(stated)
    agreed: dict[int, bytes] = {}
    for name in sorted(stated):
        agreed.update(stated[name].commitments)
    differing = [
        index
        for name in sorted(stated)
        for index, value in stated[name].commitments.items()
        if not hmac.compare_digest(agreed[index], value)
    ]
    # A custodian could give the holders of one seed different parts. They would later blame each other.
    if differing:
        raise _differ(quorum, min(differing), stated)
    return EpochCertificate(plan, tuple(agreed[index] for index in range(quorum.seed_count)), absent)


def _differ(quorum: Quorum, index: int, stated: Mapping[str, Commitments]) -> RefusedError:
    values: dict[bytes, list[str]] = {}
    holders = [name for name in quorum.holders(index) if name in stated]
    for name in holders:
        values.setdefault(stated[name].commitments[index], []).append(name)
    return RefusedError(
        Reason.CEREMONY,
        f"the holders of seed {index} committed to different values",
        expected="one value from all holders",
        actual="; ".join(f"{', '.join(names)}: {value.hex()}" for value, names in values.items()),
        next_step="Start a new ceremony. One of these custodians is malicious or faulty: keep the signed"
        " statements as evidence.",
        details={
            "index": str(index),
            "custodians": ",".join(holders),
            **{f"commitment.{name}": value.hex() for value, names in values.items() for name in names},
        },
    )


def _check_headers(stated: Mapping[str, Commitments]) -> None:
    """Checks that all custodians present used the same headers, one from each of them."""
    for name in sorted(stated):
        headers = stated[name].headers
        if set(headers) != set(stated):
            raise refused(
                f"{name} was told of other participants than those that committed",
                sorted(set(headers) ^ set(stated)),
                expected=", ".join(sorted(stated)),
                actual=", ".join(sorted(headers)),
            )
    for author in sorted(stated):
        told = {name: stated[name].headers[author] for name in sorted(stated)}
        others = [name for name, digest in told.items() if digest != told[author]]
        if others:
            # Either the author signed two headers, or other custodians invented one. Only the headers can show which.
            raise refused(
                f"custodians used different headers of {author}",
                sorted({author, *others}),
                expected="one header from each custodian",
                actual="; ".join(f"{name}: {digest}" for name, digest in told.items()),
            )


def check_certificate(payload: bytes, plan: CeremonyPlan, quorum: Quorum, signers: Collection[str]) -> EpochCertificate:
    """Reads a certificate and checks that it is for this plan and quorum. Everyone but the absent custodians that it
    names must have signed it.

    ``signers`` are the custodians whose signatures over ``payload`` were verified. Raises :class:`MalformedError`, or
    :class:`RefusedError` with ``CEREMONY``.
    """
    certificate = EpochCertificate.parse(payload)
    check_signed(certificate, plan, quorum, signers)
    return certificate


def check_signed(certificate: EpochCertificate, plan: CeremonyPlan, quorum: Quorum, signers: Collection[str]) -> None:
    """Does the checks of :func:`check_certificate` for a certificate that was already read. ``signers`` signed its
    payload."""
    # A coordinator could show the certificate of another ceremony.
    if certificate.plan != plan or certificate.plan.quorum != quorum:
        raise RefusedError(
            Reason.CEREMONY,
            "epoch certificate is for another plan or quorum",
            expected=f"key {plan.key_id} epoch {plan.epoch}, plan {plan.digest}",
            actual=f"key {certificate.plan.key_id} epoch {certificate.plan.epoch}, plan {certificate.plan.digest}",
        )
    # Some custodians could certify seeds that the others never confirmed.
    if set(signers) != set(certificate.signers):
        names = sorted(set(certificate.signers) ^ set(signers))
        raise refused(
            "the epoch certificate must be signed by exactly the custodians who made the epoch",
            names,
            expected=", ".join(certificate.signers),
        )
    check_signers(plan, certificate.signers)


def check_seeds(certificate: EpochCertificate, me: str, seeds: Mapping[int, Seed]) -> None:
    """Checks that the seeds are exactly those that this custodian (``me``) holds by the certificate. It is also done at
    start-up for the seeds on the disk.

    Raises :class:`RefusedError` with ``CEREMONY`` that names the first wrong index, and never shows a seed.
    """
    plan = certificate.plan
    check_indices("seeds", me, seeds, set(plan.quorum.indices_of(me)))
    right = right_seeds(certificate, seeds)
    # A seed that was changed on the disk would give wrong shares.
    for index in sorted(seeds.keys() - right):
        raise refused(
            f"seed {index} is not the one in the epoch certificate",
            [me],
            expected=certificate.commitments[index].hex(),
            actual=_shown(plan.ceremony_id, index, seeds[index]),
            index=index,
        )


def _shown(ceremony_id: str, index: int, seed: Seed) -> str:
    return commitment(ceremony_id, index, seed).hex() if isinstance(seed, bytes) else "another seed, in a module"


def right_seeds(certificate: EpochCertificate, seeds: Mapping[int, Seed]) -> set[int]:
    """The indices of the seeds that match the certificate's commitments."""
    certified, ceremony_id = certificate.commitments, certificate.plan.ceremony_id
    made = commitments_to(ceremony_id, {index: seed for index, seed in seeds.items() if isinstance(seed, bytes)})
    kept = ((index, seed) for index, seed in seeds.items() if not isinstance(seed, bytes))
    right = {index for index, seed in kept if seed.is_committed(before_seed(ceremony_id, index), certified[index])}
    return right | {index for index, value in made.items() if hmac.compare_digest(value, certified[index])}
