"""A story is a kind of cluster and a list of steps: ``2-of-3; push alice k0 d1; kill ch-1; pull alice d1``.

A step's parameters say what its words are. One such as ``new_data`` names a new thing, which later steps can use as
``data``. A step whose thing does not exist does nothing, so every part of a story is a story. Two steps with ``&``
between them run at the same time.
"""

import inspect
import random
from collections import defaultdict

KINDS = ("2-of-3", "3-of-5")
COORDINATOR = "coordinator"
WORKER = "gpu-1"
OPERATOR = "olga"
OWNERS = ("alice", "bob", "carol")
PROLOGUE = "create_key k0; push alice k0 d0; create_service alice k0 v0; encrypt alice k0 research s0"
"""Every cluster begins with these steps."""
PREFIXES = {"key": "k", "secret": "s", "data": "d", "grant": "g", "service": "v", "job": "j"}
STEPS = {}
OVERLAPPING = {
    *("create_key", "rotate", "show_key", "erase", "encrypt", "decrypt", "push", "pull", "open_copy", "rewrap"),
    *("remove", "grant", "revoke_grant", "compute", "add_member", "remove_member", "member_push", "revoke_owner"),
    *("lift_revocation", "create_service", "lease", "revoke_service", "submit", "result", "cancel", "revoke_job"),
    *("payroll", "new_roster", "kill", "cut_off", "drop_tables", "wait"),
}
"""The steps that can run beside another one."""
_OVERLAPS = "overlaps"
_CHANCE_OF_AN_OVERLAP = 0.6


def custodians_of(kind):
    return ("ch-1", "de-1", "is-1", "jp-1", "no-1")[: int(kind.split("-")[2])]


def step(topic, weight=1, **choices):
    """Declares a step. ``choices`` has the words for its own kinds of parameters."""

    def declare(function):
        function.topic = topic
        function.weight = weight
        function.choices = choices
        function.parameters = list(inspect.signature(function).parameters)[1:]
        STEPS[function.__name__] = function
        return function

    return declare


def read(text):
    steps = [" ".join(part.replace("&", " & ").split()) for part in text.split(";") if part.strip()]
    for line in steps:
        if "&" in line and not _can_overlap(*line.split("&")):
            raise ValueError(f"bad step {line!r}. Two of these steps can overlap: {', '.join(sorted(OVERLAPPING))}")
    for name, *words in (part.split() for line in steps for part in line.split("&")):
        if name not in STEPS or len(words) != len(STEPS[name].parameters):
            usage = "; ".join(" ".join([name, *map(str.upper, known.parameters)]) for name, known in STEPS.items())
            raise ValueError(f"bad step {' '.join([name, *words])!r}. The steps are: {usage}")
    return steps


def _can_overlap(*steps):
    return len(steps) == 2 and all(step.strip().partition(" ")[0] in OVERLAPPING and "&" not in step for step in steps)


def topics():
    return sorted({_OVERLAPS, *(known.topic for known in STEPS.values())} - {"always"})


def invent(seed, length, chosen_topics=()):
    """Returns a kind of cluster, and steps. Each story has only some topics, so that their steps meet often."""
    chance = random.Random(seed)
    kind = KINDS[seed % len(KINDS)]
    chosen_topics = chosen_topics or [topic for topic in topics() if chance.random() < 0.4]
    usable = [known for _, known in sorted(STEPS.items()) if known.topic in ("always", *chosen_topics)]
    custodians = custodians_of(kind)
    words = defaultdict(list, key=["k0"], secret=["s0"], data=["d0"], service=["v0"], custodian=custodians)
    words |= {"owner": ("alice", "alice", *OWNERS), "other": ("bob", *OWNERS), "person": OWNERS}
    words["node"] = (*custodians, COORDINATOR, COORDINATOR, WORKER)
    owners = defaultdict(lambda: "alice")
    steps = []
    while len(steps) < length:
        (chosen,) = chance.choices(usable, [known.weight for known in usable])
        new = {name: [f"{PREFIXES[name[4:]]}{len(steps) + 1}"] for name in chosen.parameters if name[:4] == "new_"}
        choices = {name: (words | chosen.choices | new)[name] for name in chosen.parameters}
        if not all(choices.values()):
            continue
        picked = {name: chance.choice(possible) for name, possible in choices.items()}
        if "person" in picked and chance.random() < 0.5:
            picked["person"] = owners[picked[chosen.parameters[-1]]]
        steps.append(" ".join([chosen.__name__, *picked.values()]))
        for name in new:
            words[name[4:]] = [*words[name[4:]][-3:], picked[name]]
            owners[picked[name]] = picked.get("owner")
    return kind, _overlapped(steps, chance) if _OVERLAPS in chosen_topics else steps


def _overlapped(steps, chance):
    joined = steps[:1]
    for step in steps[1:]:
        if _can_overlap(joined[-1], step) and chance.random() < _CHANCE_OF_AN_OVERLAP:
            joined[-1] += f" & {step}"
        else:
            joined.append(step)
    return joined


def shorten(steps, still_fails):
    """Drops ever smaller pieces, until the failure needs each step that is left."""
    size = max(len(steps) // 2, 1)
    while True:
        before = len(steps)
        for start in reversed(range(0, len(steps), size)):
            if still_fails(shorter := steps[:start] + steps[start + size :]):
                steps = shorter
        if size == 1 and len(steps) == before:
            return steps
        size = max(size // 2, 1)
