"""Computes the hashes of Merkle trees, and verifies inclusion and consistency proofs (RFC 6962, with SHA-256).

The hash of a leaf is SHA-256(0x00 ‖ data), and that of a node is SHA-256(0x01 ‖ left ‖ right). The root of the empty
tree is SHA-256 of nothing (§2.1). The ``verify_…`` functions return nothing and raise an error if a proof is wrong, so
callers cannot forget to check a result. A proof must have exactly the required number of hashes. So each proof has only
one valid encoding.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Sequence
from typing import Final

from keyquorum_core.errors import MalformedError, Reason, RefusedError

HASH_SIZE: Final = 32
MAX_SIZE: Final = 2**63 - 1
"""The most leaves in a tree. It is the largest signed 64-bit integer, and the limit of C2SP checkpoints."""
MAX_PROOF: Final = 63
"""The most hashes in a proof. C2SP tlog-witness has the same limit for consistency proofs."""
EMPTY_ROOT: Final = hashlib.sha256(b"").digest()
"""The root of a tree without leaves."""

_sha256 = hashlib.sha256


def leaf_hash(data: bytes) -> bytes:
    """The hash of a leaf: SHA-256(0x00 ‖ data), 32 bytes."""
    return _sha256(b"\x00" + data).digest()


def node_hash(left: bytes, right: bytes) -> bytes:
    """The hash of an inner node: SHA-256(0x01 ‖ left ‖ right), 32 bytes."""
    return _sha256(b"\x01" + left + right).digest()


def perfect_root(leaves: Sequence[bytes]) -> bytes:
    """The root of a tree whose number of leaves is a power of two."""
    # A call of leaf_hash or node_hash for each node would add a tenth to the time.
    row = [_sha256(b"\x00" + each).digest() for each in leaves]
    while len(row) > 1:
        row = [_sha256(b"\x01" + left + right).digest() for left, right in zip(row[::2], row[1::2], strict=True)]
    return row[0]


def check_hash(value: bytes, what: str) -> None:
    """Raise :class:`MalformedError` (``LEDGER_PROOF``) unless ``value`` is 32 bytes."""
    if len(value) != HASH_SIZE:
        raise MalformedError(
            Reason.LEDGER_PROOF, f"{what} is not a hash", expected=f"{HASH_SIZE} bytes", actual=f"{len(value)} bytes"
        )


def inclusion_length(index: int, size: int) -> int:
    """The number of hashes in the inclusion proof of leaf ``index`` in a tree of ``size``, for 0 ≤ index < size.

    The paths of this leaf and of the last leaf to the root meet at some level. Below it, every node on the leaf's path
    has a sibling. Above it, only right children have one.
    """
    inner = (index ^ (size - 1)).bit_length()
    return inner + (index >> inner).bit_count()


def consistency_length(size1: int, size2: int) -> int:
    """The number of hashes in the consistency proof from ``size1`` to ``size2``, for 0 ≤ size1 ≤ size2."""
    if size1 in (0, size2):
        return 0
    node, last = _last_subtree(size1, size2)
    return (node != 0) + inclusion_length(node, last + 1)


def _last_subtree(size1: int, size2: int) -> tuple[int, int]:
    """The index of the old tree's rightmost perfect subtree, and the index of the new tree's last node on its level."""
    level = (size1 & -size1).bit_length() - 1
    return (size1 - 1) >> level, (size2 - 1) >> level


def _check_proof(proof: Sequence[bytes], length: int, what: str) -> None:
    if len(proof) != length:
        raise MalformedError(
            Reason.LEDGER_PROOF,
            f"{what} has the wrong length",
            expected=f"{length} hashes",
            actual=f"{len(proof)} hashes",
        )
    if proof and set(map(len, proof)) != {HASH_SIZE}:
        for value in proof:
            check_hash(value, f"an element of {what}")


def _check_sizes(size1: int, size2: int) -> None:
    if not 0 <= size1 <= size2 <= MAX_SIZE:
        raise MalformedError(
            Reason.LEDGER_PROOF,
            "there is no consistency proof between these tree sizes",
            expected=f"0 ≤ first ≤ second ≤ {MAX_SIZE}",
            actual=f"{size1} and {size2}",
        )


def verify_inclusion(leaf_hash: bytes, index: int, size: int, proof: Sequence[bytes], root: bytes) -> None:
    """Verify that a tree contains ``leaf_hash`` at ``index`` (RFC 6962 §2.1.1).

    The tree has ``size`` leaves and the hash ``root``. ``proof`` consists of hashes of 32 bytes, beginning with the
    leaf's sibling. Raises :class:`MalformedError` (``LEDGER_PROOF``) if the index is outside the tree, the proof has
    the wrong length or a value is not a hash. Raises :class:`RefusedError` (``LEDGER_PROOF``) if the proof gives
    another root.
    """
    if not 0 <= index < size <= MAX_SIZE:
        raise MalformedError(
            Reason.LEDGER_PROOF,
            "the leaf index is outside the tree",
            expected=f"0 ≤ index < size ≤ {MAX_SIZE}",
            actual=f"index {index}, size {size}",
        )
    check_hash(leaf_hash, "the leaf hash")
    check_hash(root, "the root")
    _check_proof(proof, inclusion_length(index, size), f"the inclusion proof of entry {index} in {size}")
    node, last, value = index, size - 1, leaf_hash
    for sibling in proof:
        # The last node of a level has no sibling if it is a left child. It then moves up without change.
        while node == last and not node & 1:
            node, last = node >> 1, last >> 1
        value = node_hash(sibling, value) if node & 1 else node_hash(value, sibling)
        node, last = node >> 1, last >> 1
    if not hmac.compare_digest(value, root):
        raise RefusedError(
            Reason.LEDGER_PROOF,
            f"the proof does not show that entry {index} is in the tree of {size}",
            expected=f"root {root.hex()}",
            actual=f"root {value.hex()}",
        )


def verify_consistency(size1: int, root1: bytes, size2: int, root2: bytes, proof: Sequence[bytes]) -> None:
    """Verify that the tree (``size2``, ``root2``) extends the tree (``size1``, ``root1``) (RFC 6962 §2.1.2).

    The proof must be empty if the sizes are equal or the first tree is empty. Raises :class:`MalformedError`
    (``LEDGER_PROOF``) if the second size is smaller, the proof has the wrong length or a value is not a hash. Raises
    :class:`RefusedError` with ``LEDGER_FORK`` if the sizes are equal and the roots are not, and with ``LEDGER_PROOF``
    if the proof gives other roots.
    """
    _check_sizes(size1, size2)
    check_hash(root1, "the first root")
    check_hash(root2, "the second root")
    _check_proof(proof, consistency_length(size1, size2), f"the consistency proof from {size1} to {size2}")
    for size, root in ((size1, root1), (size2, root2)):
        if size == 0 and not hmac.compare_digest(root, EMPTY_ROOT):
            raise RefusedError(
                Reason.LEDGER_PROOF,
                "a tree without entries has a wrong root",
                expected=EMPTY_ROOT.hex(),
                actual=root.hex(),
            )
    if size1 == size2:
        if not hmac.compare_digest(root1, root2):
            raise RefusedError(
                Reason.LEDGER_FORK,
                f"there are two different trees of size {size1}",
                expected=root1.hex(),
                actual=root2.hex(),
            )
        return
    if size1 == 0:
        return
    node, last = _last_subtree(size1, size2)
    rest = iter(proof)
    # If the old tree is perfect, it is the first subtree itself, and the proof does not repeat its root.
    old = new = next(rest) if node else root1
    for sibling in rest:
        while node == last and not node & 1:
            node, last = node >> 1, last >> 1
        if node & 1:
            old, new = node_hash(sibling, old), node_hash(sibling, new)
        else:
            new = node_hash(new, sibling)
        node, last = node >> 1, last >> 1
    for size, root, value in ((size1, root1, old), (size2, root2, new)):
        if not hmac.compare_digest(value, root):
            raise RefusedError(
                Reason.LEDGER_PROOF,
                f"the proof does not show that the tree of {size2} extends the tree of {size1}",
                expected=f"root {root.hex()} at {size}",
                actual=f"root {value.hex()}",
            )
