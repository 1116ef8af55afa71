// A custodian's word that a waiting period is over (changes.md, "Waiting periods").
import * as is from "../encoding/shapes.js";
import { need } from "../refusal.js";
import { signedByCustodian } from "./cluster.js";
import { keptMarks } from "./keys.js";
import { mark } from "./state.js";
import { endOfTransfer } from "./transfers.js";

export function waited(change, state) {
  const body = is.members("a change of kind waited", change.body, { change: is.digest, custodian: is.digest });
  const { custodians, quorum } = state.roster;
  const signer = signedByCustodian(change, body.custodian, state);
  need(state.waits(body.change), "STATE", "the change does not wait");
  const marks = [mark("waited", `${body.change}/${body.custodian}`)];
  const hasCounted = (each) => each === signer || state.get("waited", `${body.change}/${each.fingerprint}`);
  // Every quorum has an honest custodian, whose clock has measured the period.
  if (quorum.qualifies(quorum.ids.filter((id) => hasCounted(custodians.get(id))))) {
    const { kept } = state.get("waiting", body.change);
    if (!kept.notice) marks.push(...endOfTransfer(state, body.change));
    else if (state.heirOf(kept.owner.fingerprint)) marks.push(mark("waiting", body.change, null, "cancelled"));
    else marks.push(mark("waiting", body.change, null, "over"), ...keptMarks(state, kept));
  }
  return { free: true, timeless: true, marks };
}
