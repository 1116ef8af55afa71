import assert from "node:assert/strict";
import { test } from "node:test";
import { ChangeChain } from "../src/index.js";
import { load, verdict } from "./vectors.js";

for (const file of ["changes", "change-rules", "epochs", "transfers"].map((name) => load(name))) {
  const chain = new ChangeChain(file.cluster_id);
  for (const v of file.vectors) {
    test(`${file.name}: ${v.name}`, { skip: !v.leaf && "the verifier reads only what is in a ledger" }, () => {
      const found = chain.read(file.bytes(v, "leaf"), file.bytes(v, "envelope"));
      assert.equal(found.reason ?? "ok", v.expect, found.why);
      assert.deepEqual(Object.fromEntries(found.marks.map((mark) => [mark.tag, mark.means])), v.means);
      if (v.history) assert.equal(chain.history, v.history);
    });
  }
}

test("another content than the leaf's is refused, and not taken for a void change", () => {
  const file = load("changes");
  const chain = new ChangeChain(file.cluster_id);
  const [first, second] = file.vectors;
  assert.equal(verdict(() => chain.read(file.bytes(first, "leaf"), file.bytes(second, "envelope"))), "DIGEST");
});
