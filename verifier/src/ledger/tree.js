// The Merkle tree of RFC 6962 (ledger.md, "Tree"). Hashes are hex.
import { EMPTY_DIGEST, fromHex, sha256 } from "../encoding/bytes.js";
import { digest, integer } from "../encoding/shapes.js";
import { need } from "../refusal.js";

export const leafHash = (leaf) => sha256([0], leaf);
const nodeHash = (left, right) => sha256([1], fromHex(left), fromHex(right));

/** The number of leaves in the left subtree: the largest power of two below the size. */
function split(size) {
  let left = 1;
  while (2 * left < size) left *= 2;
  return left;
}

/** A tree that grows. It keeps only the compact range of its leaves. */
export class Tree {
  size = 0;
  #range = [];

  append(hash) {
    this.#range.push(hash);
    this.size += 1;
    for (let n = this.size; n % 2 === 0; n /= 2) this.#range.push(nodeHash(...this.#range.splice(-2)));
  }

  get root() {
    return this.size === 0 ? EMPTY_DIGEST : this.#range.reduceRight((right, left) => nodeHash(left, right));
  }
}

export function rootOf(hashes) {
  const tree = new Tree();
  for (const hash of hashes) tree.append(hash);
  return tree.root;
}

/** `size` and `root` must come from one verified checkpoint. */
export function verifyInclusion(hash, index, proof, { size, root }) {
  need(Number.isSafeInteger(size) && integer(0, size - 1)(index), "LEDGER_PROOF", "the index is outside the tree");
  const rest = [...proof];
  const climb = (at, width) => {
    if (width === 1) return hash;
    const sibling = rest.pop();
    need(digest(sibling), "LEDGER_PROOF", "the proof lacks a hash");
    const left = split(width);
    if (at < left) return nodeHash(climb(at, left), sibling);
    return nodeHash(sibling, climb(at - left, width - left));
  };
  const reached = climb(index, size);
  need(rest.length === 0, "LEDGER_PROOF", "the proof has too many hashes");
  need(reached === root, "LEDGER_PROOF", "the proof leads to another root");
}
