// Changes that owners sign (changes.md, approval.md, delegations.md).
import { isAtLeast } from "../cluster/roster.js";
import { H, sha256 } from "../encoding/bytes.js";
import { canonical } from "../encoding/json.js";
import * as is from "../encoding/shapes.js";
import { KiB, MiB, parseIdentity, signedBy } from "../encoding/signatures.js";
import { need } from "../refusal.js";
import { mark } from "./state.js";

const id = is.hex(16);
const INHERITED = ["data-set", "service", "withdrawal", "data-notice"];
const sentence = is.string(1, 200);

const sealedToken = is.object({ custodian: is.custodianId, sealed: is.base64(1, 48 * KiB) });
const delegateMembers = is.object(
  { name: is.name, identity: is.identity },
  { issuer: is.name, token: is.matching("[\\x00-\\x7f]{0,8192}"), sealed_tokens: is.list(sealedToken, 1, 64) },
);

/** Anyone can sign a registration as a delegate, so this must be exactly the form that custodians take. */
function isDelegate(value) {
  if (!delegateMembers(value)) return false;
  const tokens = [value.token, value.sealed_tokens].filter(Boolean);
  return tokens.length <= (value.issuer ? 1 : 0);
}

/** Checks the body, which has `shape` beside the members of every owner, and that its signer may act for the owner. */
export function ownerOf(change, state, shape, { delegable = false, more = {} } = {}) {
  need(change.size <= MiB, "TOO_LARGE", "an owner's change is too large");
  const optional = { signer: is.identity, ...more };
  if (delegable) optional.delegate = isDelegate;
  const body = is.members("an owner's change", change.body, { owner: is.name, identity: is.identity, ...shape }, optional);
  need(!body.signer || !body.delegate, "MALFORMED", "a change names both an heir and a delegate");
  const owner = parseIdentity(body.identity);
  const controller = body.signer ? parseIdentity(body.signer) : owner;
  const signer = delegable && body.delegate ? parseIdentity(body.delegate.identity) : controller;
  signedBy(change.envelope, signer);
  // A stolen key must not act after its revocation, nor after its name has passed on.
  need(!state.isRevoked(controller.fingerprint), "REVOKED", "the owner is revoked");
  need(!state.isRevoked(signer.fingerprint), "REVOKED", "the signer is revoked");
  const last = state.line(owner.fingerprint).at(-1);
  need(last === controller.fingerprint, "UNKNOWN_OWNER", "the signer does not control this identity's name");
  need(!state.heirOf(signer.fingerprint), "UNKNOWN_OWNER", "the signer is retired");
  need(!body.signer || INHERITED.includes(change.kind), "UNKNOWN_OWNER", "an heir signs this under its own identity");
  return { body, owner, signer };
}

/** The entry for this delegate in the owner's newest list. */
export function delegation(state, body, owner) {
  const found = state.get("delegations", body.owner, owner)?.kept.find((each) => each.name === body.delegate.name);
  need(found, "DELEGATION", "the owner's list lacks the delegate");
  need(!state.get("ended", found.id, owner), "DELEGATION", "the delegation has ended");
  return found;
}

export function checkStorer(state, allowed, signer, owner, { issuer }) {
  need(!issuer, "DELEGATION", "a workload may not store");
  need(allowed.fingerprint === signer.fingerprint, "DELEGATION", "the signer is not this delegate");
  need(state.time < allowed.not_after || state.get("undated", allowed.id, owner), "EXPIRED", "the delegation has ended");
  need(allowed.actions.includes("store"), "DELEGATION", "the delegate may not store");
}

/** The name of a delegate's mark `delegated`. */
const delegateName = (body, owner, { name, issuer, fingerprint }) =>
  `${body.owner}/${H("keyquorum/v1/delegate", owner.bytes, name, issuer, fingerprint)}`;

/** Someone whom the operators have removed still has its keys. */
function checkNotRemoved(state, body, owner, person) {
  if (!state.roster || !isAtLeast(state.roster, "0.4") || !state.get("named", person.name)) return;
  need(state.get("members").kept.has(`owner ${person.name}`), "UNKNOWN_OWNER", "the operators have removed the delegate");
  const passedOn = state.get("renamed", person.name)?.position ?? 0;
  const listed = state.get("delegated", delegateName(body, owner, person), owner).position;
  need(passedOn < listed, "UNKNOWN_OWNER", "the delegate's name has passed to another request");
}

/** The marks for the ids that the value before had, and this one lacks. */
function dropped(before, entries, owner) {
  const ids = new Set(entries.map((each) => each.id));
  return (before ?? []).filter((each) => !ids.has(each.id)).map((each) => mark("ended", each.id, owner));
}

/** The entries that the value before lacks, or has with other members. */
function added(before, entries) {
  const known = new Set(before.map((each) => sha256(canonical(each))));
  return entries.filter((each) => !known.has(sha256(canonical(each))));
}

const timeIn = (state, kind, name, owner) => Number(state.get(kind, name, owner)?.means ?? -1);

/** The entries of `earlier`, and then the newest version. Without `last_version`, a data set is version 1. */
function versionsOf(body) {
  const newest = { ...body, version: body.version ?? 1 };
  const entries = [...(body.earlier ?? []), newest];
  const versions = entries.filter((each) => each.digest !== "");
  const highest = body.last_version ?? versions.length;
  const isPlain = !body.version && !body.content_tag;
  let fits = isPlain && !body.earlier;
  if (body.last_version) fits = body.digest ? Boolean(body.version) : isPlain && !body.key_id && !body.grants.length;
  const ascends = versions.every((each, at) => each.version > (versions[at - 1]?.version ?? 0) && each.version <= highest);
  const differ = new Set(versions.map((each) => each.digest)).size === versions.length;
  need(fits && ascends && differ, "MALFORMED", "the versions of a data set do not fit together");
  return { entries, versions, highest, isNumbered: Boolean(body.last_version) };
}

/** Checks the numbers, and returns the marks of the versions that change. */
function versionMarks(state, topic, owner, before, after) {
  if (!state.roster || !isAtLeast(state.roster, "0.6")) {
    need(!after.isNumbered, "UNSUPPORTED", "versions of data sets need the oldest release 0.6");
    return [];
  }
  const [was, now] = [before, after].map((value) => new Map(value?.versions.map((each) => [each.version, each.digest])));
  const used = before?.highest ?? 0;
  need(after.highest >= used, "STATE", "the change forgets a version number");
  // A member could give NAME@N to other data.
  need([...now].every(([number, digest]) => number > used || was.get(number) === digest), "STATE", "a number is used again");
  if (!after.isNumbered) return [];
  const removed = [...was].filter(([number]) => !now.has(number));
  const changed = [...new Set([...was.keys(), ...now.keys()])]
    .filter((number) => !before?.isNumbered || was.get(number) !== now.get(number))
    .map((number) => mark("data-version", `${topic}@${number}`, owner, now.get(number) ?? ""));
  return [...changed, ...removed.map(([number, digest]) => mark("removed-version", `${topic}@${number}`, owner, digest))];
}

function dataSet(change, state) {
  const grant = is.object({
    id, to: is.name, issued_at: is.count, not_after: is.count, entrypoint_sha256: is.orEmpty(is.digest),
    regions: is.sorted(is.region, 0, 64),
  });
  const [grants, number] = [is.list(grant, 0, 1024), is.integer(1, 999_999_999)];
  const ofVersion = { key_id: is.keyId, content_tag: is.digest };
  const earlier = is.list(is.object({ version: number, digest: is.digest, grants }, ofVersion), 1, 1024);
  const more = { ...ofVersion, version: number, last_version: number, earlier };
  const shape = { name: is.keyId, digest: is.orEmpty(is.digest), grants };
  const { body, owner, signer } = ownerOf(change, state, shape, { delegable: true, more });
  const topic = `${body.owner}/${body.name}`;
  const [before, after] = [state.get("data-set", topic, owner)?.kept, versionsOf(body)];
  const previous = (digest) => before?.entries.find((each) => each.digest === digest);
  if (body.delegate) {
    const allowed = delegation(state, body, owner);
    checkStorer(state, allowed, signer, owner, body.delegate);
    need(!allowed.names.length || allowed.names.includes(body.name), "DELEGATION", "the delegate lacks this name");
    checkNotRemoved(state, body, owner, allowed);
    for (const entry of after.entries) {
      const listed = previous(entry.digest)?.grants ?? [];
      const repeats = added(listed, entry.grants).length === 0 && added(entry.grants, listed).length === 0;
      need(entry.grants.length === 0 || repeats, "DELEGATION", "a delegate cannot grant");
      const stays = entry.digest !== "" && previous(entry.digest);
      need(!stays || stays.key_id === entry.key_id, "DELEGATION", "a delegate cannot change the key");
    }
  }
  const allGrants = (value) => value?.entries.flatMap((each) => each.grants);
  const marks = [
    mark("data-set", topic, owner, body.digest, after),
    ...dropped(allGrants(before), allGrants(after), owner),
    ...versionMarks(state, topic, owner, before, after),
  ];
  for (const entry of after.entries) {
    const fresh = added(previous(entry.digest)?.grants ?? [], entry.grants);
    for (const { to, issued_at } of fresh.toSorted((a, b) => a.issued_at - b.issued_at)) {
      const time = Math.max(issued_at, change.issued_at);
      const name = `${entry.digest}/${to}`;
      marks.push(mark("granted", name, owner, Math.max(time, timeIn(state, "granted", name, owner))));
    }
    if (body.signer) marks.push(...fresh.map((each) => mark("listed-by", each.id, owner, signer.fingerprint)));
  }
  const isGone = ({ digest }) => !after.versions.some((each) => each.digest === digest);
  const replaces = before && (!before.versions.length || before.versions.some(isGone));
  if (!after.versions.length || replaces) marks.push(mark("replaced", topic, owner));
  return { marks };
}

function service(change, state) {
  const services = is.list(is.object({ id, not_after: is.count }), 0, 1024);
  const { body, owner } = ownerOf(change, state, { name: is.name, services, after: is.orEmpty(is.digest) });
  const name = `${body.owner}/${body.name}`;
  // The coordinator could keep a list, and enter it after the name was revoked.
  need(body.after === (state.get("cleared", name, owner)?.means ?? ""), "REVOKED", "the name was revoked meanwhile");
  const before = state.get("service", name, owner)?.kept ?? [];
  need(!body.signer || !added(before, body.services).length, "UNKNOWN_OWNER", "an heir lists a retired identity's service");
  return { marks: [mark("service", name, owner, body.after, body.services), ...dropped(before, body.services, owner)] };
}

function withdrawal(change, state) {
  const more = { spares_listed: (value) => value === true, nonce: id };
  const { body, owner } = ownerOf(change, state, { ends: is.sorted(id, 0, 1024), service: is.orEmpty(is.name) }, { more });
  const marks = [mark("withdrawal", "", owner), ...body.ends.map((each) => mark("ended", each, owner))];
  const name = `${body.owner}/${body.service}`;
  if (body.service) marks.push(mark("withdrawn", name, owner));
  if (body.service && !body.spares_listed) {
    const before = state.get("cleared", name, owner)?.means ?? "";
    marks.push(mark("cleared", name, owner, H("keyquorum/v1/cleared", before, change.digest)));
    const listed = state.get("service", name, owner);
    if (listed?.means === before) marks.push(...dropped(listed.kept, [], owner));
  }
  return { free: true, timeless: true, marks };
}

function jobCancellation(change, state) {
  const { body, owner } = ownerOf(change, state, { job: is.jobId });
  need(state.roster, "ROSTER", "the ledger has no roster yet");
  need(isAtLeast(state.roster, "0.4"), "UNSUPPORTED", "the cancellation of a job needs the oldest release 0.4");
  return { free: true, timeless: true, marks: [mark("job-cancellation", body.job, owner)] };
}

const EVERYONE = ["*", "repo:*", "system:*", "system:serviceaccount:*", "spiffe:*", "spiffe:/*", "spiffe://*"];
const [claimName, claimText] = [is.matching("[A-Za-z0-9_.:/\\-]{1,128}"), is.string(1, 512)];
const claim = ([name, value]) => claimName(name) && claimText(value) && !value.replace(/[:/]\*$/, "").includes("*");

function isPersonOrWorkload({ fingerprint, issuer, claims, actions }) {
  if (!issuer) return fingerprint !== "" && Object.keys(claims).length === 0;
  const limited = is.list(claim, 1, 16)(Object.entries(claims)) && !EVERYONE.includes(claims.sub ?? "*");
  return limited && fingerprint === "" && !actions.includes("store");
}

function delegations(change, state) {
  const action = is.oneOf("submit", "results", "use-data", "encrypt", "decrypt", "store");
  const entry = is.object({
    name: is.name, fingerprint: is.orEmpty(is.digest), issuer: is.orEmpty(is.name), claims: is.isObject,
    actions: is.sorted(action, 1, 6), keys: is.sorted(is.keyId, 0, 64), names: is.sorted(is.keyId, 0, 64),
    classifications: is.sorted(is.classification, 0, 64), not_after: is.count, nonce: id,
  });
  const { body, owner } = ownerOf(change, state, { delegations: is.sorted(entry, 0, 512, (each) => each.name) });
  need(body.delegations.every(isPersonOrWorkload), "MALFORMED", "a delegation is neither for a person nor for workloads");
  const list = body.delegations.map((each) => ({ ...each, id: sha256(canonical(each)).slice(0, 32) }));
  const before = state.get("delegations", body.owner, owner);
  const marks = [mark("delegations", body.owner, owner, "", list), ...dropped(before?.kept, list, owner)];
  const once = (kind, name) => state.get(kind, name, owner) ?? marks.push(mark(kind, name, owner));
  for (const { id: listed, name, issuer, fingerprint, actions, not_after: end } of list) {
    const [who, term] = [delegateName(body, owner, { name, issuer, fingerprint }), `${listed}/${end}`];
    if (state.get("delegated", who, owner)?.means !== term) marks.push(mark("delegated", who, owner, term));
    if (actions.includes("store")) once("sealer", `${body.owner}/${fingerprint}`);
    if (actions.includes("store") && change.issued_at < end && end <= state.time) once("undated", listed);
  }
  return { marks };
}

function cipher(change, state) {
  const { body, owner } = ownerOf(change, state, { key_id: is.keyId, name: is.keyId, oldest: is.positive });
  return { marks: [mark("cipher", `${body.owner}/${body.key_id}/${body.name}`, owner, body.oldest)] };
}

function approvalRequest(change, state) {
  const { body, owner } = ownerOf(change, state, {
    delegate: is.string(0, 256), to: is.sorted(is.name, 1, 32), reason: sentence, not_after: is.count,
    document: is.base64(0, 512 * KiB), key_id: is.orEmpty(is.keyId), classification: is.orEmpty(is.classification),
  });
  const fits = [body.key_id, body.classification].every((value) => (value === "") !== (body.document === ""));
  need(fits, "MALFORMED", "a request needs either a document, or a key and a classification");
  return { free: true, timeless: true, marks: [mark("approval-request", "", owner)] };
}

function approval(change, state) {
  const { body, owner } = ownerOf(change, state, {
    request: is.digest, scope: is.orEmpty(is.digest), reason: is.orEmpty(sentence), not_after: is.count,
    refusal: is.orEmpty(sentence),
  });
  const name = `${body.request}/${owner.fingerprint}`;
  if (body.refusal) {
    return { free: true, timeless: true, marks: [mark("approval", name, null, `refused: ${body.refusal}`)] };
  }
  need(body.scope && body.reason, "MALFORMED", "an approval lacks its scope or reason");
  // The coordinator could hold an approval back until its signer has changed its mind.
  need(!state.get("approval", name)?.means.startsWith("refused"), "REVOKED", "the approver has refused");
  const marks = [mark("approval", name, null, "approved"), mark("approved", body.scope, owner, "", name)];
  const last = state.get("approved", body.scope, owner);
  // It could also enter an approval after a later one for the same scope.
  need((change.replaces ?? "") === (last?.digest ?? ""), "ROLLBACK", "the approval does not replace the newest one");
  const earlier = last?.kept;
  if (earlier && earlier !== name && state.get("approval", earlier).means === "approved") {
    marks.push(mark("approval", earlier, null, `replaced: ${body.request}`));
  }
  return { free: true, marks };
}

export const OWNER_RULES = {
  "data-set": dataSet, service, withdrawal, delegations, cipher, "approval-request": approvalRequest, approval,
  "job-cancellation": jobCancellation,
};
