// How an owner's name passes to an heir (transfer.md).
import * as is from "../encoding/shapes.js";
import { KiB, MiB, parseIdentity, signedBy } from "../encoding/signatures.js";
import { need, Refusal } from "../refusal.js";
import { signedByOperators } from "./cluster.js";
import { mark } from "./state.js";

function transfer(change, state) {
  need(change.size <= MiB, "TOO_LARGE", "a transfer is too large");
  const body = is.members("a transfer", change.body, {
    owner: is.name, identity: is.identity, heir: is.orEmpty(is.name), heir_fingerprint: is.orEmpty(is.digest),
    by_operators: is.boolean,
  });
  const heir = body.heir_fingerprint;
  need((body.heir === "") === (heir === ""), "MALFORMED", "a transfer names half an heir");
  const identity = parseIdentity(body.identity);
  const { fingerprint } = identity;
  need(heir !== fingerprint, "MALFORMED", "an identity is its own heir");
  if (body.by_operators) signedByOperators(change, state);
  else signedBy(change.envelope, identity);
  // A thief must not pass on a name whose key is revoked.
  need(body.by_operators || !state.isRevoked(fingerprint), "REVOKED", "the owner is revoked");
  need(!state.heirOf(fingerprint), "UNKNOWN_OWNER", "the identity is retired");

  const marks = [mark("transfer", fingerprint)];
  const before = state.get("transfer", fingerprint);
  if (before && state.waits(before.digest)) {
    marks.push(mark("waiting", before.digest, null, "cancelled"));
  }
  if (heir === "") return { free: true, timeless: true, marks };
  need(!state.isRevoked(heir), "REVOKED", "the heir is revoked");
  need(!state.heirOf(heir), "UNKNOWN_OWNER", "the heir is retired");
  const step = { ...body, fingerprint, order: body.by_operators ? change : null };
  need(keepsNames(step, state), "UNKNOWN_OWNER", "an identity has inherited under another name");
  const owners = body.by_operators ? [heir] : [heir, fingerprint];
  marks.push(mark("waiting", change.digest, null, `waiting ${owners.join(" ")}`, step));
  return { marks };
}

function acceptance(change, state) {
  need(change.size <= 32 * KiB, "TOO_LARGE", "an acceptance is too large");
  const body = is.members("an acceptance", change.body, { owner: is.name, identity: is.identity, transfer: is.digest });
  const signer = parseIdentity(body.identity);
  signedBy(change.envelope, signer);
  const offered = state.get("waiting", body.transfer)?.kept;
  need(offered?.heir && state.waits(body.transfer), "STATE", "no such transfer waits");
  need(offered.heir_fingerprint === signer.fingerprint, "UNKNOWN_OWNER", "the transfer names another identity");
  need(offered.heir === body.owner, "UNKNOWN_OWNER", "the transfer names another heir");
  return { free: true, marks: [mark("acceptance", body.transfer)] };
}

/** The marks that a transfer sets when a quorum has counted its waiting period. */
export function endOfTransfer(state, digest) {
  const { kept: step, position } = state.get("waiting", digest);
  // No one gets a name, and its duties, against its will.
  need(state.get("acceptance", digest), "STATE", "the heir has not accepted");
  const passedOn = ["named", "renamed"].some((kind) => state.get(kind, step.owner)?.position > position);
  if (state.heirOf(step.heir_fingerprint) || !keepsNames(step, state) || (step.heir !== step.owner && passedOn)) {
    return [mark("waiting", digest, null, "cancelled")];
  }
  // The coordinator could keep the custodians' words until the operators who have signed are replaced.
  if (step.order && !isStillOrdered(step.order, position, state)) return [mark("waiting", digest, null, "cancelled")];
  const means = [step.owner, step.heir, step.heir_fingerprint, step.by_operators ? "operators" : "owner"].join(" ");
  const marks = [mark("waiting", digest, null, "over"), mark("retired", step.fingerprint, null, means)];
  marks.push(mark("heir", step.heir_fingerprint, null, step.heir));
  const first = state.get("transferred", step.owner)?.means;
  const line = state.line(first);
  if (!line.includes(step.fingerprint)) {
    // The coordinator could keep a former owner's transfer until a later owner has passed the name on.
    if (isOvertaken(step, position, first, state)) return [mark("waiting", digest, null, "cancelled")];
    marks.push(mark("transferred", step.owner, null, step.fingerprint));
    if (first) marks.push(mark("displaced", step.fingerprint, null, `${first} ${line.at(-1)}`));
  }
  if (step.by_operators) marks.push(mark("recovered", step.owner));
  return marks;
}

/** Whether this chain, or one that it has displaced, has a transfer that began later and ends at another heir. */
function isOvertaken(step, position, first, state) {
  for (let chain = first; chain; ) {
    const [giver, last] = chain.split(" ");
    const line = state.line(giver);
    const holders = line.slice(0, last ? line.indexOf(last) : -1);
    const later = holders.some((each) => state.get("transfer", each)?.position > position);
    if (later && line.at(-1) !== step.heir_fingerprint) return true;
    chain = state.get("displaced", giver)?.means;
  }
  return false;
}

/** Whether the operators of the newest roster have signed this transfer, and that roster was not revoked while it waited. */
function isStillOrdered(change, position, state) {
  try {
    signedByOperators(change, state);
    const last = state.get("revoked-roster", state.roster.digest);
    return !last || (last.means === "lifted" && last.position < position);
  } catch (error) {
    if (!(error instanceof Refusal)) throw error;
    return false;
  }
}

/** Whether neither identity of a transfer has inherited under another name. */
function keepsNames(step, state) {
  const names = [[step.fingerprint, step.owner], [step.heir_fingerprint, step.heir]];
  return names.every(([fingerprint, name]) => (state.get("heir", fingerprint)?.means ?? name) === name);
}

export const TRANSFER_RULES = { transfer, acceptance };
