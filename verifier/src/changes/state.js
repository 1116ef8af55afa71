// What the valid changes so far have set (changes.md, "The record").
import { H } from "../encoding/bytes.js";

/** `owner` is a parsed identity, or nothing. */
export const tagOf = (kind, name = "", owner) => H("keyquorum/v1/topic", kind, name, owner?.bytes ?? "");

/** Something that a valid change sets: its own topic, or a mark. `kept` is whatever later changes must know of it. */
export const mark = (kind, name, owner, means = "", kept = undefined) => ({
  tag: tagOf(kind, name, owner), kind, name, means: String(means), kept,
});

export class State {
  /** The ledger's newest roster. */
  roster = null;
  /** The highest time in a change leaf. */
  time = 0;
  #topics = new Map();
  #digests = new Set();

  /** The newest `{digest, means, kept, position}` of a topic or mark. */
  get(kind, name, owner) {
    return this.#topics.get(tagOf(kind, name, owner));
  }

  newest(tag) {
    return this.#topics.get(tag)?.digest ?? "";
  }

  has(digest) {
    return this.#digests.has(digest);
  }

  isRevoked(subject, target = "owner") {
    return this.get(`revoked-${target}`, subject)?.means === "revoked";
  }

  revokedPolicies() {
    return this.get("revoked-policy", "all")?.means ?? "";
  }

  /** The fingerprint of a retired identity's heir. */
  heirOf(fingerprint) {
    return this.get("retired", fingerprint)?.means.split(" ")[2];
  }

  /** The fingerprint itself, then those of its heirs. */
  line(fingerprint) {
    const line = [];
    for (let at = fingerprint; at !== undefined; at = this.heirOf(at)) line.push(at);
    return line;
  }

  /** Whether a change still waits: no one has cancelled it, and none of its owners was revoked since. */
  waits(digest) {
    const waiting = this.get("waiting", digest);
    const [word, ...owners] = waiting?.means.split(" ") ?? [];
    return word === "waiting" && !owners.some((each) => this.get("revoked-owner", each)?.position > waiting.position);
  }

  apply(digest, marks) {
    const position = this.#digests.add(digest).size;
    for (const { tag, means, kept } of marks) this.#topics.set(tag, { digest, means, kept, position });
  }
}
