// Changes of a key's epochs (ceremony.md, "The ledger", and data-notice.md).
import { sha256 } from "../encoding/bytes.js";
import { canonical, canonicalJson } from "../encoding/json.js";
import * as is from "../encoding/shapes.js";
import { KiB, MiB, signedBy, signers } from "../encoding/signatures.js";
import { need } from "../refusal.js";
import { checkStorer, delegation, ownerOf } from "./owners.js";
import { mark } from "./state.js";

const SLOTS = Buffer.from("kq-slots").toString("hex");
const orderedBy = is.oneOf("operators", "policy");
const PLAN = {
  ceremony_id: is.hex(16), certificate: is.orEmpty(is.digest), cluster: is.clusterName, created_at: is.count,
  custodians: Array.isArray, epoch: is.positive, key_id: is.keyId, kind: is.oneOf("generate", "rotate"),
  ordered_by: orderedBy, policy: (policy) => is.count(policy?.absent_at_most), quorum: is.isObject,
  roster_digest: is.digest, suite: is.text, target: is.oneOf(""),
};

const catalogue = (means) => mark("catalogue", "epochs", null, means);

function completion(state, id) {
  need(!state.get("cancellation", id), "STATE", "the ceremony was cancelled, or its id is used");
  return mark("cancellation", id, null, "completed");
}

export function certificate(envelope, state) {
  const { plan, absent, commitments, plan_digest: planDigest } = is.members(
    "a certificate",
    canonicalJson(envelope.payload, 16 * MiB),
    { absent: is.sorted(is.custodianId, 0, 64), commitments: is.list(is.digest, 1, Infinity), plan: is.object(PLAN),
      plan_digest: is.digest },
  );
  const { digest, fields, custodians, quorum } = state.roster;
  need(sha256(canonical(plan)) === planDigest, "CEREMONY", "the certificate names another plan");
  // The custodians of an earlier roster could invent an epoch.
  need(plan.roster_digest === digest, "CEREMONY", "the plan is not for the ledger's newest roster");
  const committee = fields.custodians.map(({ id, jurisdiction }) => ({ id, jurisdiction }));
  need(canonical(plan.custodians).equals(canonical(committee)), "CEREMONY", "the plan has another committee");
  need(canonical(plan.quorum).equals(canonical(fields.quorum)), "CEREMONY", "the plan has another quorum rule");
  need(commitments.length === quorum.holders.length, "CEREMONY", "the certificate has not one commitment for each seed");
  need(absent.every((id) => custodians.has(id)), "CEREMONY", "an absent custodian is not in the roster");
  const mayMiss = plan.kind === "rotate" ? plan.policy.absent_at_most : 0;
  need(absent.length <= mayMiss, "CEREMONY", "too many custodians were absent");
  const present = new Map([...custodians].filter(([id]) => !absent.includes(id)));
  // Two sets that cannot decide could each certify the same number.
  need(quorum.decides([...present.keys()]), "CEREMONY", "the signers are no deciding set");
  signers(envelope, present, present.size);
  need(!state.isRevoked(digest, "roster"), "REVOKED", "the roster is revoked");

  const before = state.get("key", plan.key_id);
  const [first, last] = before ? before.means.split("-").map(Number) : [plan.epoch, 0];
  need(!before || plan.certificate === before.digest, "ROLLBACK", "the plan does not name the newest certificate");
  need(plan.epoch > last, "ROLLBACK", "the epoch's number does not rise");
  const [number, imported] = before ? [] : (state.get("old-key", plan.key_id)?.means.split("/") ?? []);
  const follows = !imported || (plan.certificate === imported && plan.epoch > Number(number));
  need(follows, "ROLLBACK", "the plan does not follow the imported epoch");
  const own = mark("key", plan.key_id, null, `${first}-${plan.epoch}`);
  return { marks: [own, completion(state, plan.ceremony_id), catalogue(`${plan.key_id}/${plan.epoch}`)] };
}

function erasure(change, state) {
  const body = is.members("an erasure", change.body, {
    ceremony_id: is.hex(16), epoch: is.positive, key_id: is.keyId, ordered_by: orderedBy, plan: is.digest,
    policy: is.orEmpty(is.digest), revoked_policies: is.orEmpty(is.digest), revoked_roster: is.orEmpty(is.digest),
    roster: is.digest,
  });
  const { custodians } = state.roster;
  signers(change.envelope, custodians, custodians.size);
  need(body.roster === state.roster.digest, "ROSTER", "the erasure was ordered under another roster");
  const policy = state.get("policy")?.digest ?? "";
  need(body.policy === policy, "POLICY", "the custodians have consented under other policies");
  need(!state.isRevoked(body.roster, "roster"), "REVOKED", "the roster is revoked");
  const last = (kind, name) => state.get(kind, name)?.digest ?? "";
  need(body.revoked_policies === last("revoked-policy", "all"), "REVOKED", "the revoked policies have changed");
  need(body.revoked_roster === last("revoked-roster", body.roster), "REVOKED", "the roster was revoked meanwhile");
  need(!state.get("cancellation", `${body.ceremony_id}/consent`), "STATE", "a custodian took its consent back");
  const name = `${body.key_id}/${body.epoch}`;
  return {
    // A data notice after the consents stops the key's policy, but not the operators.
    free: body.ordered_by === "operators",
    marks: [mark("epoch", name, null, "erased"), completion(state, body.ceremony_id), catalogue(`${name} erased`)],
  };
}

function oldEpochs(change, state) {
  const isEntry = (entry) => {
    const found = is.text(entry) && /^([^/]+)\/[1-9][0-9]{0,15}\/[0-9a-f]{64}(\/held)?$/.exec(entry);
    return Boolean(found) && is.keyId(found[1]);
  };
  const body = is.members("a list of epochs", change.body, {
    custodian: is.custodianId, roster: is.digest, epochs: is.sorted(isEntry, 0, 50_000),
  });
  const { custodians, quorum, digest } = state.roster;
  need(custodians.has(body.custodian), "UNKNOWN_CUSTODIAN", "the list is of no custodian of the roster");
  signedBy(change.envelope, custodians.get(body.custodian));
  need(body.roster === digest, "ROSTER", "the list is for another roster");
  need(state.get("upgraded", "roster") && !state.get("covered", change.kind), "STATE", "there is nothing to import");
  const own = mark(change.kind, body.custodian, null, digest, body);
  const lists = quorum.ids.map((id) => (id === body.custodian ? body : state.get(change.kind, id)?.kept));
  const complete = lists.every((list) => list?.roster === digest);
  return { free: true, timeless: true, marks: [own, ...(complete ? importMarks(lists, quorum) : [])] };
}

function importMarks(lists, quorum) {
  const listing = new Map();
  for (const { custodian, epochs } of lists) {
    for (const entry of epochs.map((each) => each.replace(/\/held$/, ""))) {
      listing.set(entry, (listing.get(entry) ?? new Set()).add(custodian));
    }
  }
  const listed = new Set(lists.flatMap((list) => list.epochs));
  const withSeeds = (entry) => (listed.has(`${entry}/held`) ? `${entry}/held` : entry);
  const [epochs, highest] = [new Map(), new Map()];
  for (const entry of [...listing.keys()].sort()) {
    const [key, number] = entry.split("/");
    if (BigInt(number) > (highest.get(key) ?? 0n)) highest.set(key, BigInt(number));
    if (quorum.qualifies([...listing.get(entry)])) epochs.set(`${key}/${number}`, withSeeds(entry));
  }
  const newest = (key, number) => epochs.get(`${key}/${number}`)?.split("/").slice(1, 3).join("/") ?? number;
  return [
    mark("covered", "old-epochs"),
    ...[...epochs].map(([name, entry]) => mark("old-epoch", name, null, entry)),
    ...[...highest].map(([key, number]) => mark("old-key", key, null, newest(key, number))),
  ];
}

function cancellation(change, state) {
  need(change.size <= 16 * KiB, "TOO_LARGE", "a cancellation is too large");
  const { ceremony_id: id, consent } = is.members("a cancellation", change.body, {
    ceremony_id: is.hex(16), consent: is.boolean,
  });
  signers(change.envelope, consent ? state.roster.custodians : state.roster.operators, 1);
  need(state.get("cancellation", id)?.means !== "completed", "STATE", "the ceremony has ended");
  const name = consent ? `${id}/consent` : id;
  return { free: true, timeless: true, marks: [mark("cancellation", name, null, "cancelled")] };
}

function dataNotice(change, state) {
  const shape = is.object({
    cluster: is.clusterName, key_id: is.keyId, epoch: is.positive, owner: is.name, number: is.positive,
    change: is.oneOf("register", "deregister", "postpone"), files: is.sorted(is.digest, 0, 1000), until: is.count,
  });
  const { body, owner, signer } = ownerOf(change, state, { notice: shape }, { delegable: true });
  const { notice } = body;
  need(notice.owner === body.owner, "MALFORMED", "the notice is of another owner");
  const postpones = notice.change === "postpone";
  need(notice.change === "deregister" || postpones === (notice.files.length === 0), "MALFORMED", "a wrong list of files");
  const latest = postpones ? Math.floor(notice.number / 1000) + 366 * 86400 : 0;
  need(notice.until <= latest, "MALFORMED", "the notice's date is too late");
  if (body.delegate) checkDelegatedNotice(state, body, owner, signer);
  const epoch = `${notice.key_id}/${notice.epoch}`;
  need(state.get("epoch", epoch)?.means !== "erased", "KEY_STATE", "the epoch is erased");
  return { free: true, marks: [mark("epoch", epoch), ...slotMarks(state, body, owner, change.digest)] };
}

function checkDelegatedNotice(state, body, owner, signer) {
  const { notice } = body;
  const allowed = delegation(state, body, owner);
  need(!allowed.keys.length || allowed.keys.includes(notice.key_id), "DELEGATION", "the delegate lacks this key");
  if (notice.change === "register") return;
  checkStorer(state, allowed, signer, owner, body.delegate);
  const unlimited = allowed.names.length === 0 && allowed.classifications.length === 0;
  need(notice.files.length > 0 || unlimited, "DELEGATION", "the delegate may not speak for all files");
}

const slotNames = ({ key_id: key, epoch, files }) =>
  files.filter((id) => id.startsWith(SLOTS)).map((id) => `${key}/${epoch}/${id}`);

/** The marks of a notice about small ciphertexts (small-ciphertext.md, "Epochs"). */
function slotMarks(state, { notice, delegate, signer }, owner, digest) {
  const names = slotNames(notice);
  if (names.length === 0) return [];
  const releases = notice.change === "deregister";
  need(!releases || !delegate, "DELEGATION", "a delegate cannot release small ciphertexts");
  need(!releases || !signer, "UNKNOWN_OWNER", "an heir cannot release an earlier identity's small ciphertexts");
  const seconds = Math.floor(notice.number / 1000);
  need(delegate || seconds <= state.time + 300, "NOT_YET_VALID", "the notice's number is too high");
  const earlier = names.map((name) => state.get("releasing", name)?.digest).filter((each) => state.waits(each));
  const marks = earlier.map((each) => mark("waiting", each, null, "cancelled"));
  if (!releases) return [...marks, ...keptMarks(state, { notice, owner, delegate })];
  const waiting = mark("waiting", digest, null, `waiting ${owner.fingerprint}`, { notice, owner });
  return [...marks, ...names.map((name) => mark("releasing", name, null, owner.fingerprint)), waiting];
}

/** The marks that a notice sets when it takes effect. */
export function keptMarks(state, { notice, owner, delegate }) {
  return slotNames(notice).flatMap((slots) => {
    const name = `${notice.owner}/${slots}`;
    const [number, word] = (state.get("kept", name, owner)?.means ?? "0/").split("/");
    const isNewer = notice.number > Number(number) || (notice.number === Number(number) && notice.change > word);
    if (!isNewer && notice.change === "register") return [];
    // Anyone can sign as a delegate, so its number does not count.
    return [mark("kept", name, owner, `${isNewer && !delegate ? notice.number : number}/${notice.change}`)];
  });
}

export const KEY_RULES = { erasure, cancellation, "data-notice": dataNotice, "old-epochs": oldEpochs };
