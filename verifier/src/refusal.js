/** The verdict that something does not verify. `reason` is one of keyquorum's reason codes. */
export class Refusal extends Error {
  constructor(reason, message) {
    super(message);
    this.name = "Refusal";
    this.reason = reason;
  }
}

/** A limit of this verifier alone. Custodians may accept the document, so it must not count as void. */
export class TooComplex extends Refusal {}

/** Refuses unless the condition holds. The message says what is wrong. */
export function need(condition, reason, message) {
  if (!condition) throw new Refusal(reason, message);
}
