// Quorum rules, and the sets of custodians that can decide (derivation.md, roster.md).
import { canonical } from "../encoding/json.js";
import * as is from "../encoding/shapes.js";
import { need, TooComplex } from "../refusal.js";

const MAX_SETS = 200_000;
const distinct = (items) => new Set(items).size;

export class Quorum {
  #places;
  #meets;
  #parts = 0;

  /** `custodians` is a list of `{id, jurisdiction}`. A rule that is well formed but unusable is refused with ROSTER. */
  constructor(custodians, rule) {
    const custodian = (each) => is.custodianId(each.id) && is.jurisdiction(each.jurisdiction);
    need(is.list(custodian, 2, 64)(custodians), "MALFORMED", "a committee is not 2 to 64 ids with jurisdictions");
    this.#places = new Map(custodians.map((each) => [each.id, each.jurisdiction]));
    need(this.#places.size === custodians.length, "MALFORMED", "a custodian is listed twice");
    this.ids = [...this.#places.keys()];
    this.#meets = this.#compile(rule, 1);
    need(this.qualifies(this.ids), "ROSTER", "all custodians together are no quorum");
    need(!this.ids.some((id) => this.qualifies([id])), "ROSTER", "one custodian alone is a quorum");
    /** For each seed, the custodians that hold it. */
    this.holders = this.#maximalUnqualified().map((set) => this.ids.filter((id) => !set.includes(id)));
    const seedsOf = (id) => this.holders.filter((holders) => holders.includes(id)).length;
    need(this.ids.every((id) => seedsOf(id) <= 10_000), "ROSTER", "a custodian would hold too many seeds");
  }

  qualifies(ids) {
    return this.#meets([...new Set(ids)].filter((id) => this.#places.has(id)));
  }

  /** Whether these custodians are more than half of the holders of every seed. */
  decides(ids) {
    return this.holders.every((holders) => 2 * holders.filter((id) => ids.includes(id)).length > holders.length);
  }

  /** Returns a function that says whether a list of distinct ids meets the rule. */
  #compile(rule, level) {
    need(level <= 8, "MALFORMED", "the rule has more than 8 levels");
    const places = [...this.#places.values()];
    const listOf = (shape) => (value) =>
      is.list(shape, 1, 256)(value) && distinct(value.map((item) => canonical(item).toString())) === value.length;
    const someone = is.either(
      is.object({ custodian: is.oneOf(...this.ids) }),
      is.object({ jurisdiction: is.oneOf(...places) }),
    );
    is.members("a quorum rule", rule, {}, {
      at_least: is.positive,
      of: listOf(is.oneOf(...this.ids)),
      jurisdictions: is.positive,
      include: is.either(someone, listOf(someone)),
      all_of: listOf(is.isObject),
      any_of: listOf(is.isObject),
    });
    need(Object.keys(rule).length > 0, "MALFORMED", "a quorum rule is empty");
    need(rule.at_least || !rule.of, "MALFORMED", "a quorum rule has `of` without `at_least`");
    this.#parts += Object.keys(rule).length + Object.values(rule).filter(Array.isArray).flat().length;
    need(this.#parts <= 256, "MALFORMED", "the rule has more than 256 members and items");

    const { at_least: atLeast = 0, of: pool = this.ids, jurisdictions = 0 } = rule;
    need(atLeast <= pool.length, "ROSTER", "the rule asks for more custodians than there are");
    need(jurisdictions <= distinct(places), "ROSTER", "the rule asks for more jurisdictions than there are");
    const included = [rule.include ?? []].flat();
    const all = (rule.all_of ?? []).map((each) => this.#compile(each, level + 1));
    const any = (rule.any_of ?? []).map((each) => this.#compile(each, level + 1));
    const fits = (id, wanted) => id === wanted.custodian || this.#places.get(id) === wanted.jurisdiction;
    return (ids) =>
      ids.filter((id) => pool.includes(id)).length >= atLeast &&
      distinct(ids.map((id) => this.#places.get(id))) >= jurisdictions &&
      included.every((wanted) => ids.some((id) => fits(id, wanted))) &&
      all.every((meets) => meets(ids)) &&
      (any.length === 0 || any.some((meets) => meets(ids)));
  }

  #maximalUnqualified() {
    const found = [];
    let visited = 0;
    const visit = (set, next) => {
      if (++visited > MAX_SETS) throw new TooComplex("ROSTER", "the rule is too complex for this verifier");
      if (this.ids.every((id) => set.includes(id) || this.#meets([...set, id]))) found.push(set);
      for (let i = next; i < this.ids.length; i++) {
        const larger = [...set, this.ids[i]];
        if (!this.#meets(larger)) visit(larger, i + 1);
      }
    };
    visit([], 0);
    return found;
  }
}
