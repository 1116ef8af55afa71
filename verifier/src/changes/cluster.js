// Changes that operators and custodians sign (bulletin.md, revocations.md, changes.md, ledger.md).
import { sha256 } from "../encoding/bytes.js";
import * as is from "../encoding/shapes.js";
import { KiB, parseIdentity, signedBy, signers } from "../encoding/signatures.js";
import { need } from "../refusal.js";
import { mark } from "./state.js";

export function signedByOperators(change, { roster }) {
  signers(change.envelope, roster.operators, roster.fields.operator_threshold);
}

/** Returns the custodian of the newest roster with this fingerprint, which must have signed this small change. */
export function signedByCustodian(change, fingerprint, { roster }) {
  need(change.size <= 16 * KiB, "TOO_LARGE", `a change of kind ${change.kind} is too large`);
  const signer = [...roster.custodians.values()].find((each) => each.fingerprint === fingerprint);
  need(signer, "ROSTER", "the signer is no custodian of the roster");
  signedBy(change.envelope, signer);
  return signer;
}

/** The rule for every kind that has no other. The ledger does not judge the body. */
export function document(change, state) {
  signedByOperators(change, state);
  return { marks: [mark(change.kind, "", null, change.version)] };
}

function policy(change, state) {
  signedByOperators(change, state);
  const name = change.body.seat === "coordinator" ? "coordinator" : "";
  return { marks: [mark(change.kind, name, null, change.version)] };
}

const HARDWARE = [
  "nitro:i-[0-9a-f]{8,17}", "nvidia-(gpu|switch):([0-9a-f]{2}){1,20}", "sev-snp:[0-9a-f]{128}",
  "sev-snp-vlek:[!-~]([ -~]{0,125}[!-~])?", "tdx:[0-9a-f]{32}", "tpm2:[0-9a-f]{64}",
];
const SUBJECTS = {
  job: is.jobId, owner: is.digest, worker: is.digest, policy: is.digest, roster: is.digest,
  hardware: is.matching(HARDWARE.join("|")),
  measurement: is.matching("[a-z0-9][a-z0-9\\-]{0,31}:([0-9a-f]{2}){16,64}"),
};

const printable = is.printable(1, 400);
const reason = (value) => printable(value) && value.trim() !== "";
const pair = (separator, first, second) => (value) => {
  const parts = is.text(value) ? value.split(separator) : [];
  return parts.length === 2 && first(parts[0]) && second(parts[1]);
};
const isMember = pair(" ", is.oneOf("coordinator", "custodian", "operator", "owner", "worker"), is.name);
const oldEntry = pair("/", is.name, is.hex(16));

function isRevocations(body) {
  const target = is.oneOf(...Object.keys(SUBJECTS));
  const entries = is.list(is.object({ at: is.count, reason, subject: is.text, target }), 0, 65536);
  if (!is.object({ lifted: entries, revoked: entries })(body)) return false;
  const all = [...body.lifted, ...body.revoked];
  const once = new Set(all.map((each) => `${each.target} ${each.subject}`)).size === all.length;
  return once && all.every((each) => SUBJECTS[each.target](each.subject));
}

function revocations(change, state) {
  const { marks } = document(change, state);
  const { body } = change;
  if (!isRevocations(body)) return { marks };
  const dates = (entries) => new Map(entries.map(({ target, subject, at }) => [`${target} ${subject}`, at]));
  const [revoked, lifted] = [dates(body.revoked), dates(body.lifted)];
  for (const [name, at] of state.get("revocations")?.kept ?? []) {
    need(revoked.has(name) || lifted.get(name) >= at, "ROLLBACK", "the list drops an entry of the one in force");
  }
  marks[0].kept = revoked;
  for (const means of ["revoked", "lifted"]) {
    for (const { target, subject } of body[means]) {
      if (target !== "owner" && target !== "roster") continue;
      if (state.isRevoked(subject, target) === (means === "revoked")) continue;
      marks.push(mark(`revoked-${target}`, subject, null, means));
    }
  }
  const policies = body.revoked.filter(({ target }) => target === "policy").map(({ subject }) => subject);
  const digest = policies.length ? sha256(Buffer.from(policies.sort().join(""))) : "";
  if (digest !== state.revokedPolicies()) marks.push(mark("revoked-policy", "all", null, digest));
  return { marks };
}

function members(change, state) {
  const { marks } = document(change, state);
  marks[0].kept = new Set(Object.keys(change.body));
  const listed = Object.entries(change.body);
  if (!listed.every(([member, request]) => isMember(member) && is.digest(request))) return { marks };
  // Several requests can have the name of the drills' owner. The highest digest that sets a mark counts.
  for (const [member, request] of listed.toSorted(([, a], [, b]) => Number(a > b) - Number(a < b))) {
    const [role, own] = member.split(" ");
    if (role !== "owner" && role !== "coordinator") continue;
    const name = role === "owner" ? own : "drill";
    const holder = state.get("renamed", name) ?? state.get("named", name);
    if (holder?.means !== request) marks.push(mark(holder ? "renamed" : "named", name, null, request));
  }
  return { marks };
}

function handover(change) {
  const body = is.members("a handover", change.body, { old: is.identity, new: is.identity });
  const old = parseIdentity(body.old);
  signedBy(change.envelope, old);
  return { free: true, timeless: true, marks: [mark("handover", parseIdentity(body.new).fingerprint, old)] };
}

function decided(change, state) {
  const body = is.members("a change of kind decided", change.body, { history: is.digest, custodian: is.digest });
  signedByCustodian(change, body.custodian, state);
  return { free: true, timeless: true, marks: [mark("decided", `${body.history}/${body.custodian}`)] };
}

function oldRevocations(change, state) {
  const required = { custodian: is.custodianId, since: is.count, revoked: is.sorted(oldEntry, 0, 50_000) };
  const body = is.members("a custodian's list", change.body, required, { operators_covered: is.oneOf(true) });
  const { custodians, quorum } = state.roster;
  const signer = custodians.get(body.custodian);
  need(signer, "ROSTER", "the list is of no custodian of the roster");
  signedBy(change.envelope, signer);
  const own = { ...body, fingerprint: signer.fingerprint };
  const marks = [mark(change.kind, body.custodian, null, body.since, own)];
  for (const entry of body.revoked) {
    marks.push(mark("revoked", entry), mark("revoked-at", `${entry}/${signer.fingerprint}`));
    const hasIt = (id) => id === body.custodian || state.get("revoked-at", `${entry}/${custodians.get(id).fingerprint}`);
    if (quorum.qualifies(quorum.ids.filter(hasIt))) marks.push(mark("revoked-at-quorum", entry));
  }

  // A list counts only while the roster names its signer's identity.
  const lists = quorum.ids
    .map((id) => (id === body.custodian ? own : state.get(change.kind, id)?.kept))
    .filter((list) => list && list.fingerprint === custodians.get(list.custodian).fingerprint);
  const quorumHas = (test) => quorum.qualifies(lists.filter(test).map((list) => list.custodian));
  const begun = (time) => quorumHas((list) => list.since > 0 && list.since <= time);
  const earliest = Math.min(...lists.map((list) => list.since).filter(begun));
  if (earliest < Number(state.get("covered", "old-revocations")?.means ?? Infinity)) {
    marks.push(mark("covered", "old-revocations", null, earliest));
  }
  if (quorumHas((list) => list.operators_covered)) marks.push(mark("covered", "revocations"));
  return { timeless: true, marks };
}

export const CLUSTER_RULES = {
  policy,
  revocations,
  members,
  handover,
  decided,
  "old-revocations": oldRevocations,
};
