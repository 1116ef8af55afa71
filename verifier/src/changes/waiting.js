// A custodian's word that a waiting period is over (changes.md, "Waiting periods").
import * as is from "../encoding/shapes.js";
import { signedBy } from "../encoding/signatures.js";
import { need } from "../refusal.js";
import { mark } from "./state.js";
import { endOfTransfer, waits } from "./transfers.js";

export function waited(change, state) {
  const body = is.members("a change of kind waited", change.body, { change: is.digest, custodian: is.digest });
  const { custodians, quorum } = state.roster;
  const signer = [...custodians.values()].find((each) => each.fingerprint === body.custodian);
  need(signer, "ROSTER", "the signer is no custodian of the roster");
  signedBy(change.envelope, signer);
  need(waits(state, body.change), "STATE", "the change does not wait");
  const marks = [mark("waited", `${body.change}/${body.custodian}`)];
  const hasCounted = (each) => each === signer || state.get("waited", `${body.change}/${each.fingerprint}`);
  // Every quorum has an honest custodian, whose clock has measured the period.
  if (quorum.qualifies(quorum.ids.filter((id) => hasCounted(custodians.get(id))))) {
    if (state.get("waiting", body.change).kept) marks.push(...endOfTransfer(state, body.change));
    else marks.push(mark("waiting", body.change, null, "over"));
  }
  return { free: true, marks };
}
