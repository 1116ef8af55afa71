// The library. No function reads a file, a network or a clock. Each throws a Refusal if something does not verify.
export { ChangeChain } from "./changes/chain.js";
export { openRoster } from "./cluster/roster.js";
export { verifyCheckpoint, verifyProof } from "./ledger/checkpoints.js";
export { parseLeaf } from "./ledger/leaves.js";
export { verifyChanges, verifyLedger } from "./ledger/ledger.js";
export { Refusal } from "./refusal.js";
export { readResultFile } from "./result/result-file.js";
export { verifyResult } from "./result/result.js";
