// Rosters, and which one follows which (roster.md).
import { sha256 } from "../encoding/bytes.js";
import { canonical, canonicalJson, strictJson } from "../encoding/json.js";
import * as is from "../encoding/shapes.js";
import { ed25519Verifies, MiB, parseEnvelope, parseIdentity, payloadType, signers } from "../encoding/signatures.js";
import { parseKeys } from "../ledger/notes.js";
import { need } from "../refusal.js";
import { Quorum } from "./quorum.js";

export const ROSTER_TYPES = [1, 2, 3].map((version) => payloadType("roster", version));
const RELEASES = ["0.3", "0.4", "0.6"];
const RECOVERY_MAY_CHANGE = [
  "version", "previous", "first_roster", "issued_at", "expires_at", "operators", "operator_threshold",
];

const custodian = is.object({
  id: is.custodianId, jurisdiction: is.jurisdiction, address: is.text, identity: is.identity, hpke: is.text,
  tls_certificate: is.text, witness_key: is.text,
});
const REQUIRED = {
  cluster: is.clusterName, version: is.positive, previous: is.orEmpty(is.digest), issued_at: is.count,
  expires_at: is.count, committee: is.name, quorum: is.isObject, operator_threshold: is.integer(1, 64),
  custodians: is.sorted(custodian, 2, 64, (each) => each.id),
  operators: is.sorted(is.object({ name: is.name, identity: is.identity }), 1, 64, (each) => each.name),
  coordinator_tls: is.list(is.text, 1, 16), log_key: is.text, log_url: is.text,
};
const OPTIONAL = {
  witnesses: is.sorted(is.object({ name: is.custodianId, url: is.text, witness_key: is.text }), 1, 16, (w) => w.name),
  witnesses_needed: is.positive, oldest_release: is.oneOf(...RELEASES), first_roster: is.digest,
};

const byName = (entries, key, value) => new Map(entries.map((each) => [each[key], value(each)]));
const identityOf = (entry) => parseIdentity(entry.identity);

/** Reads a roster's payload, without looking at signatures. */
export function parseRoster(payload) {
  const fields = is.members("a roster", canonicalJson(payload, 4 * MiB), REQUIRED, OPTIONAL);
  const { custodians, operators, witnesses = [], witnesses_needed: witnessesNeeded = 0 } = fields;
  need(fields.issued_at < fields.expires_at, "MALFORMED", "a roster ends before it begins");
  need((fields.previous === "") === (fields.version === 1), "MALFORMED", "only version 1 has no predecessor");
  need(fields.operator_threshold <= operators.length, "MALFORMED", "a roster needs more operators than it has");
  need(witnessesNeeded <= witnesses.length, "MALFORMED", "a roster needs more witnesses than it has");
  need(!witnesses.length || 2 * witnessesNeeded > witnesses.length, "MALFORMED", "half of the witnesses would decide");
  const digest = sha256(payload);
  const roster = {
    fields,
    digest,
    type: ROSTER_TYPES[fields.oldest_release ? 2 : Math.min(witnesses.length, 1)],
    clusterId: fields.oldest_release ? (fields.first_roster ?? digest) : "",
    quorum: new Quorum(custodians, fields.quorum),
    custodians: byName(custodians, "id", identityOf),
    operators: byName(operators, "name", identityOf),
    log: fields.log_key === "" ? [] : parseKeys(fields.log_key, "1,6"),
    cosigners: byName(custodians.filter((each) => each.witness_key), "id", (each) => parseKeys(each.witness_key, "4,6")),
    witnesses: byName(witnesses, "name", (each) => parseKeys(each.witness_key, "4,6", "4", "6")),
    witnessesNeeded,
  };
  // One party must not count as two, and a log must not be its own witness.
  const identities = [...roster.custodians.values(), ...roster.operators.values()];
  const noteKeys = [roster.log, ...roster.cosigners.values(), ...roster.witnesses.values()].flat();
  const keys = [...identities.flatMap((each) => [each.ed25519, each.mlDsa]), ...noteKeys.map((each) => each.key)];
  need(new Set(keys.map((key) => sha256(key))).size === keys.length, "MALFORMED", "a roster has a key twice");
  return roster;
}

export function rosterIn(envelope) {
  const roster = parseRoster(envelope.payload);
  need(envelope.type === roster.type, "MALFORMED", "a roster has the wrong payload type");
  return roster;
}

/** Verifies the bytes of `roster.json` with those of `operators.json`, which the reader trusts, at the time `now`. */
export function openRoster(bytes, operatorsFile, now) {
  const pinned = is.members("operators.json", strictJson(operatorsFile, MiB), {
    threshold: is.positive,
    operators: is.isObject,
  });
  const known = new Map(Object.entries(pinned.operators).map(([name, text]) => [name, parseIdentity(text)]));
  const envelope = parseEnvelope(bytes, ROSTER_TYPES, 8 * MiB);
  const roster = rosterIn(envelope);
  // After a change of operators, others have signed beside the pinned ones. They do not count.
  const signed = signers(envelope, anyOf(known, roster.operators, roster.custodians), 1);
  need(among(known, signed).length >= pinned.threshold, "SIGNATURE_MISSING", "too few pinned operators have signed");
  need(roster.fields.issued_at <= now, "NOT_YET_VALID", "the roster is not valid yet");
  need(now < roster.fields.expires_at, "EXPIRED", "the roster has expired");
  return roster;
}

/** Joins groups of signers under their fingerprints, so that a member of two groups signs once. */
function anyOf(...groups) {
  return new Map(groups.flatMap((group) => [...group.values()]).map((each) => [each.fingerprint, each]));
}

function among(group, fingerprints) {
  const names = new Map([...group].map(([name, identity]) => [identity.fingerprint, name]));
  return fingerprints.filter((each) => names.has(each)).map((each) => names.get(each));
}

/** Refuses unless the operators' threshold or a deciding set of `current` has signed. It does not parse the payload. */
export function needConsent({ message, signatures }, current) {
  const members = anyOf(current.operators, current.custodians);
  const isKnown = (signature) => [...members.values()].some((each) => ed25519Verifies(each.ed25519, message, signature));
  const theirs = signatures.flatMap((each, i) => (i % 2 === 0 && isKnown(each) ? signatures.slice(i, i + 2) : []));
  const signed = signers({ message, signatures: theirs }, members, 0);
  if (among(current.operators, signed).length >= current.fields.operator_threshold) return;
  const custodians = among(current.custodians, signed);
  need(current.quorum.decides(custodians), "SIGNATURE_MISSING", "neither operators nor a deciding set have signed");
}

/** Returns the roster in this parsed envelope, if it follows `current`. */
export function openSuccessor(envelope, current) {
  const next = rosterIn(envelope);
  need(next.fields.cluster === current.fields.cluster, "ROSTER", "the roster is of another cluster");
  need(next.fields.version === current.fields.version + 1, "ROSTER", "the roster is not the next version");
  need(next.fields.previous === current.digest, "ROSTER", "the roster has another predecessor");
  // No successor may leave the cluster id, and so permit older releases again.
  need((next.fields.first_roster ?? "") === current.clusterId, "ROSTER", "the roster names another first roster");
  const rank = (roster) => RELEASES.indexOf(roster.fields.oldest_release);
  need(rank(next) >= rank(current), "ROSTER", "the roster permits older releases again");

  const people = [...anyOf(next.operators, current.operators).values()];
  need(people.length <= 64, "ROSTER", "the two rosters have more than 64 operators together");
  // One operator must not count as two.
  const halves = people.flatMap((each) => [sha256(each.ed25519), sha256(each.mlDsa)]);
  need(new Set(halves).size === halves.length, "ROSTER", "an old and a new operator share one of their keys");

  // Custodians come first: a new operator could have the Ed25519 key of one that leaves.
  const signed = signers(envelope, anyOf(current.custodians, next.operators, current.operators), 1);
  const operatorsSigned = (roster) => among(roster.operators, signed).length >= roster.fields.operator_threshold;
  need(operatorsSigned(next), "SIGNATURE_MISSING", "too few of the roster's own operators have signed");
  if (operatorsSigned(current)) return next;

  const custodians = among(current.custodians, signed);
  need(current.quorum.decides(custodians), "SIGNATURE_MISSING", "neither operators nor a deciding set have signed");
  // Custodians can replace lost operators, but must not change the cluster.
  const rest = (roster) => canonical(Object.entries(roster.fields).filter(([key]) => !RECOVERY_MAY_CHANGE.includes(key)));
  need(rest(next).equals(rest(current)), "ROSTER", "custodians have changed more than the operators");
  return next;
}

/** Whether every node has this release or a later one. */
export const isAtLeast = (roster, release) => RELEASES.indexOf(roster.fields.oldest_release) >= RELEASES.indexOf(release);
