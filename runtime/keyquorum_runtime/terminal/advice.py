"""The next step for each reason code. A command shows it when the error has no more specific one."""

from __future__ import annotations

from typing import Final

from keyquorum_core.errors import Reason

_STATUS: Final = "`keyquorum status` shows which custodians are offline or refusing, and why."
_ROSTERS: Final = "Check that you and the custodians have the same, newest roster: `keyquorum status` compares them."
_SENDER: Final = "Get the document again from the person who signed it. If it still fails, do not use it."
_EXPLAIN: Final = "`keyquorum attest verify --explain` compares the evidence with the reference values."
_EPOCHS: Final = "`keyquorum key show KEY` lists the key's epochs and their states."
_ALARM: Final = "Keep the files that show this, and tell the cluster's operators. See docs/guides/custodian/alarms.md."
_INPUT: Final = "Correct the value or file that this message names. The command's --help describes its input."

NEXT_STEPS: Final[dict[Reason, str]] = {
    Reason.MALFORMED: _INPUT,
    Reason.TOO_LARGE: "Split the input, or make it smaller. docs/reference/limits.md lists the limits.",
    Reason.UNSUPPORTED: "Use a supported version or algorithm, or upgrade the program that does not support this one.",
    Reason.SIGNATURE: _SENDER,
    Reason.SIGNATURE_MISSING: "Ask those who have not signed yet. Operators add a signature with `keyquorum sign`.",
    Reason.SIGNATURE_EXTRA: "Create the document again, and have only its named signers sign it.",
    Reason.UNKNOWN_OWNER: "Check the owner's name and key. A new owner must first be admitted by the operators.",
    Reason.UNKNOWN_CUSTODIAN: "Check the custodian's name. `keyquorum roster show FILE` lists a roster's custodians.",
    Reason.UNKNOWN_OPERATOR: "Sign with the key of an operator whom the roster lists.",
    Reason.ROSTER: _ROSTERS,
    Reason.BULLETIN: "`keyquorum bulletin show FILE` shows the document's kind, cluster and version.",
    Reason.ROLLBACK: "Use the newest version of the document, or sign a new one with a higher version.",
    Reason.ROLE: "Use the profile, key or certificate of the role that may do this.",
    Reason.NOT_YET_VALID: "Wait until it becomes valid. If it should be valid already, check this machine's clock.",
    Reason.EXPIRED: "Have it signed or issued again with a later expiry. If it should be valid, check the clock.",
    Reason.WRONG_JOB: "Check that the id and the files belong to the same job.",
    Reason.DIGEST: "Copy or download it again. If it still does not match, it was changed, so do not use it.",
    Reason.LEAF: "Try again. If this repeats, tell the operators, because the coordinator may be faulty.",
    Reason.BUNDLE: "Rename or remove the named file in the job's folder, and submit the job again.",
    Reason.UNKNOWN_KEY: "`keyquorum key list` shows the keys. An operator creates one with `keyquorum key create KEY`.",
    Reason.KEY_STATE: _EPOCHS,
    Reason.EPOCH: _EPOCHS,
    Reason.QUORUM_RULE: "Correct the quorum rule, and check it with `keyquorum quorum explain FILE`.",
    Reason.NO_QUORUM: _STATUS,
    Reason.BLAME: "Try again when all custodians are online, and report the named custodians to the operators.",
    Reason.CEREMONY: "`keyquorum key ceremonies` shows where the ceremony stopped, and `keyquorum status` shows why.",
    Reason.APPROVAL: "Ask the named approvers. A custodian's admin approves with `keyquorum-custodian approve`.",
    Reason.CANARY: "Use a canary key for drills, and an ordinary key for everything else.",
    Reason.UNSEAL: "Check that you use the same key and settings that encrypted it, and that your copy is complete.",
    Reason.ARTIFACT: "The file is damaged or incomplete. Get another copy from its source or from a backup.",
    Reason.PASSPHRASE: "Enter the passphrase or PIN again, and check that it belongs to this key file or token.",
    Reason.RECIPIENT: "Use the key file for which this was encrypted.",
    Reason.EVIDENCE_TYPE: "`keyquorum worker list` shows the types of evidence that the workers provide.",
    Reason.CHAIN: "Get the vendor's complete and current certificates with `keyquorum collateral refresh`.",
    Reason.ROOT_NOT_PINNED: "Check which hardware made this evidence. Simulated hardware needs development settings.",
    Reason.TCB: "Update the machine's firmware and microcode. " + _EXPLAIN,
    Reason.CHIP_ID: "Get the certificate of this chip with `keyquorum collateral refresh`.",
    Reason.DEBUG_ENABLED: "Start the confidential VM with debugging switched off.",
    Reason.VMPL: "Set `vmpl` in worker.toml to the level that the reference values allow.",
    Reason.PLATFORM: "Change the machine's setting, or have the operators allow it. " + _EXPLAIN,
    Reason.MEASUREMENT: "Start an approved image, or have the operators approve this one. " + _EXPLAIN,
    Reason.BINDING: "Get fresh evidence from the worker, made for this key and challenge.",
    Reason.STALE: "Try again. If this repeats, compare the clocks of the machines.",
    Reason.PROVENANCE: "Have the operators enrol the hardware. For data, run `keyquorum prepare run` again.",
    Reason.REGION: "Allow the worker's region with --region, or use a worker in a region that is allowed.",
    Reason.REVOKED: "`keyquorum revoke list` shows what the operators have revoked, and why.",
    Reason.POLICY: "Change the request so that the named policy allows it, or ask the operators about that policy.",
    Reason.GRANT: "`keyquorum grant list` shows your grants. Ask the data's owner with `keyquorum grant request`.",
    Reason.DELEGATION: "`keyquorum team show` lists what you may do. The team's owner can give you more.",
    Reason.TOKEN: "Compare the token's issuer, audience and claims with the delegation in `keyquorum team show`.",
    Reason.QUOTA: "Wait and try again, remove what you no longer need, or ask the admin to raise the limit.",
    Reason.SEALED: "The custodian's admin must unlock its keystore with `keyquorum-custodian unlock`.",
    Reason.ATTEMPTS: "Wait for the stated time before you try again.",
    Reason.RESTORED: "Finish the restore. `keyquorum-custodian status` shows what the custodian still waits for.",
    Reason.STATE: "Check the current state with the matching `show` or `status` command, and try again when it fits.",
    Reason.NOT_FOUND: "Check the name or path. The matching `list` command shows what exists.",
    Reason.EXISTS: "Choose another name, or use the one that exists.",
    Reason.UNAVAILABLE: "Check that the named service is running and reachable from this machine, and try again.",
    Reason.TIMEOUT: "Try again. If this repeats, `keyquorum status` shows what is slow or offline.",
    Reason.STORAGE: "Check that the path or store exists, that you may use it, and that it has free space.",
    Reason.SANDBOX: "Run this on a Linux machine that allows user namespaces. See docs/reference/platforms.md.",
    Reason.JOB_FAILED: "`keyquorum job logs JOB` shows the job's log, and `keyquorum job show JOB` its error.",
    Reason.LEASE: "Check with `keyquorum status` that a quorum is online, and submit the job again.",
    Reason.QUARANTINED: "The admins must examine the worker and reinstate it. See docs/guides/custodian/alarms.md.",
    Reason.INTERNAL: "Repeat the command with --verbose, and report its output together with the service's log.",
    Reason.LEDGER_ORIGIN: "Check that the roster and the ledger belong to the same cluster.",
    Reason.LEDGER_PROOF: "Read the ledger from another copy with --log. If that fails too, tell the operators.",
    Reason.LEDGER_FORK: _ALARM,
    Reason.LEDGER_ROLLBACK: _ALARM,
    Reason.LEDGER_CONFLICT: "Try again. The coordinator sends the missing proofs by itself.",
    Reason.LEDGER_UNWITNESSED: _STATUS,
}
