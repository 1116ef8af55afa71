// Reads a whole log from its tiles (ledger.md, "Tiles" and "Verifying a whole log").
import { need } from "../refusal.js";
import { leafHash, rootOf, Tree } from "./tree.js";

const FULL = 256;

/** `level` is a number, or "entries". */
export function tilePath(level, index, width) {
  const digits = String(index);
  const groups = digits.padStart(3 * Math.ceil(digits.length / 3), "0").match(/.../g);
  const path = groups.map((group, i) => (i < groups.length - 1 ? `x${group}` : group)).join("/");
  return `tile/${level}/${path}${width < FULL ? `.p/${width}` : ""}`;
}

export function parseBundle(bytes, width) {
  need(1 <= width && width <= FULL, "MALFORMED", "a bundle does not have 1 to 256 leaves");
  const leaves = [];
  let at = 0;
  while (leaves.length < width) {
    need(at + 2 <= bytes.length, "MALFORMED", "a bundle is cut short");
    const end = at + 2 + bytes.readUInt16BE(at);
    leaves.push(bytes.subarray(at + 2, end));
    at = end;
  }
  need(at === bytes.length, "MALFORMED", "a bundle's length does not fit its leaves");
  return leaves;
}

export function parseTile(bytes, width) {
  need(width >= 1 && bytes.length === 32 * width, "MALFORMED", "a tile's length does not fit its name");
  return bytes.toString("hex").match(/.{64}/g);
}

/**
 * Verifies all leaves and tiles against a verified checkpoint, and that they extend the checkpoint `past`.
 * `read(path)` returns a file's bytes. `visit(leaf, index)` gets each leaf, which is proven only when this returns.
 */
export function verifyLog(read, checkpoint, { past, visit } = {}) {
  need(!past || past.size <= checkpoint.size, "LEDGER_ROLLBACK", "the log is smaller than it was");
  const tree = new Tree();
  let pastRoot = tree.root;
  // For each level: how many tiles are complete, and the hashes of the next one.
  const levels = [];

  const compareTile = (level) => {
    const { done, hashes } = levels[level];
    const path = tilePath(level, done, hashes.length);
    const served = parseTile(read(path), hashes.length);
    need(served.join() === hashes.join(), "LEDGER_PROOF", `${path} does not have the hashes of its leaves`);
  };
  const add = (level, hash) => {
    levels[level] ??= { done: 0, hashes: [] };
    const { done, hashes } = levels[level];
    if (hashes.push(hash) < FULL) return;
    compareTile(level);
    levels[level] = { done: done + 1, hashes: [] };
    add(level + 1, rootOf(hashes));
  };

  while (tree.size < checkpoint.size) {
    const width = Math.min(FULL, checkpoint.size - tree.size);
    for (const leaf of parseBundle(read(tilePath("entries", tree.size / FULL, width)), width)) {
      visit?.(leaf, tree.size);
      const hash = leafHash(leaf);
      tree.append(hash);
      add(0, hash);
      if (tree.size === past?.size) pastRoot = tree.root;
    }
  }
  for (const [level, { hashes }] of levels.entries()) if (hashes.length > 0) compareTile(level);
  need(tree.root === checkpoint.root, "LEDGER_PROOF", "the leaves do not give the checkpoint's root");
  need(!past || pastRoot === past.root, "LEDGER_FORK", "the log has signed two histories");
}
