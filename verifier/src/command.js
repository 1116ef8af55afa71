#!/usr/bin/env node
// The command: it reads the files and the clock, and prints what the library found.
import { closeSync, openSync, readFileSync, readSync, statSync } from "node:fs";
import { join } from "node:path";
import { parseArgs } from "node:util";
import * as verifier from "./index.js";
import { need } from "./refusal.js";

const HELP = `Usage: keyquorum-verify COMMAND --roster FILE --operators FILE [OPTIONS]

Verify files that keyquorum has exported. This needs no network and no secret.

Commands:
  ledger DIR             A copy from 'keyquorum ledger export'.
  changes DIR CONTENTS   The same, and each change in it. CONTENTS is from 'keyquorum-coordinator ledger contents'.
  proof FILE             A file from 'keyquorum ledger prove'.
  result JOB FILE        The proofs in a file from 'keyquorum job fetch'.

Options:
  --roster FILE          roster.json, from an operator.
  --operators FILE       operators.json: who may sign the roster.
  --since FILE           For ledger and changes: an earlier checkpoint that the log must extend.
  --max-age SECONDS      Refuse cosignatures that are older. Default: any age.
  --at SECONDS           Verify as of this Unix time. Default: now.
  --json                 Print JSON, for scripts.

Exit status: 0 verified, 1 refused, 2 wrong arguments or a file that cannot be read.`;

class UsageError extends Error {}

function read(path) {
  need(statSync(path).size <= 17 * 2 ** 20, "TOO_LARGE", `${path} is too large`);
  return readFileSync(path);
}

function readResult(path) {
  const file = openSync(path);
  try {
    return verifier.readResultFile((size) => {
      const bytes = Buffer.alloc(size);
      return bytes.subarray(0, readSync(file, bytes));
    });
  } finally {
    closeSync(file);
  }
}

const moment = (seconds) => new Date(1000 * seconds).toISOString().replace("T", " ").replace(".000Z", " UTC");

function checkpointRows({ origin, size, root, cosigners, quorumTime, decided }) {
  return [
    ["log", `${origin}, ${size} leaves`],
    ["root", root],
    ["cosigned", `by ${cosigners.join(", ")}, at ${moment(quorumTime)}`],
    ["one history", decided ? "yes" : "NOT PROVEN: these cosigners cannot rule out a second history"],
  ];
}

function changeRow({ index, kind, valid, name, means, reason, why }) {
  if (!valid) return [`leaf ${index}`, `${kind}: VOID, ${reason}: ${why}`];
  return [`leaf ${index}`, `${[kind, name].join(" ").trim()}: valid${means && `, ${means}`}`];
}

function ledgerIn(folder, { roster, times, since }) {
  return verifier.verifyLedger((path) => read(join(folder, path)), roster, times, since && read(since));
}

// Each command returns what --json prints, and the rows for people.
const COMMANDS = {
  ledger(reader, folder) {
    const { checkpoint, types } = ledgerIn(folder, reader);
    const counts = Object.entries(types).map(([type, count]) => `${count} ${type}`);
    return [{ checkpoint, types }, [...checkpointRows(checkpoint), ["leaves", counts.join(", ")]]];
  },
  changes(reader, folder, contents) {
    const ledger = ledgerIn(folder, reader);
    const found = verifier.verifyChanges(ledger, reader.roster, (digest) => read(join(contents, `${digest}.json`)));
    const rows = [...checkpointRows(ledger.checkpoint), ...found.changes.map(changeRow), ["history", found.history]];
    if (found.rosterRevoked) rows.push(["WARNING", "REVOKED ROSTER: its operators no longer trust it"]);
    return [{ checkpoint: ledger.checkpoint, ...found }, rows];
  },
  proof({ roster, times }, file) {
    const { index, leaf, checkpoint } = verifier.verifyProof(read(file), roster, times);
    const found = { index, leaf: verifier.parseLeaf(leaf), checkpoint };
    return [found, [...checkpointRows(checkpoint), [`leaf ${index}`, leaf.toString()]]];
  },
  result({ roster, times }, job, file) {
    const found = verifier.verifyResult(readResult(file), job, roster, times);
    const rows = [
      ["job", `${job}, of ${found.owner}`],
      ["outcome", `${found.outcome}, exit status ${found.exitCode}`],
    ];
    for (const { leaf, evidence, custodians, checkpoint } of found.releases) {
      rows.push([`leaf ${leaf}`, `released for ${evidence.join(", ")} by ${custodians.join(", ")}`]);
      if (!checkpoint.decided) rows.push(checkpointRows(checkpoint).at(-1));
    }
    for (const [name, { sha256, size }] of Object.entries(found.artifacts)) rows.push([name, `${sha256}, ${size} bytes`]);
    if (!found.postQuantum) rows.push(["NOTE", "the manifest has version 1: a quantum computer could forge its receipts"]);
    if (found.development) rows.push(["WARNING", "DEVELOPMENT HARDWARE: its evidence proves nothing"]);
    return [found, rows];
  },
};

function seconds(options, name, otherwise) {
  if (options[name] === undefined) return otherwise;
  if (!/^[0-9]{1,12}$/.test(options[name])) throw new UsageError(`--${name} needs a number of seconds`);
  return Number(options[name]);
}

function run() {
  const [string, flag] = [{ type: "string" }, { type: "boolean" }];
  const { values: options, positionals: [name, ...operands] } = parseArgs({
    allowPositionals: true,
    options: {
      roster: string, operators: string, since: string, "max-age": string, at: string, json: flag,
      help: { ...flag, short: "h" },
    },
  });
  if (options.help) return HELP;
  if (!Object.hasOwn(COMMANDS, name)) throw new UsageError("name a command: ledger, changes, proof or result");
  if (operands.length !== COMMANDS[name].length - 1) throw new UsageError(`wrong number of arguments for ${name}`);
  if (!options.roster || !options.operators) throw new UsageError("--roster and --operators are required");
  if (options.since === "") throw new UsageError("--since needs a file");
  if (options.since && !["ledger", "changes"].includes(name)) throw new UsageError(`${name} takes no --since`);
  const now = seconds(options, "at", Math.floor(Date.now() / 1000));
  const times = { now, oldest: now - seconds(options, "max-age", now) };
  const roster = verifier.openRoster(read(options.roster), read(options.operators), now);
  const [found, rows] = COMMANDS[name]({ roster, times, since: options.since }, ...operands);
  if (options.json) return JSON.stringify(found, null, 2);
  rows.unshift(["roster", `${roster.fields.cluster}, version ${roster.fields.version}, ${roster.digest}`]);
  // Owners and operators choose some of these texts, so they must not control the terminal.
  const lines = rows.map(([label, value]) => `${label.padEnd(12)} ${value}`.replace(/\p{C}/gu, "?"));
  return [...lines, "verified"].join("\n");
}

try {
  console.log(run());
} catch (error) {
  if (error instanceof verifier.Refusal) {
    console.error(`refused: ${error.reason}: ${error.message}`);
    process.exitCode = 1;
  } else {
    const expected = error instanceof UsageError || typeof error.code === "string";
    console.error(`could not verify: ${expected ? error.message : error.stack}\nTry 'keyquorum-verify --help'.`);
    process.exitCode = 2;
  }
}
