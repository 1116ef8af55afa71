"""Scenes with the inbox, joining, collateral, repairs, drills, and a custodian's new keys."""

from __future__ import annotations

import json
import shutil
import sqlite3
import time
from collections.abc import Iterable, Mapping
from contextlib import closing
from pathlib import Path

import keyquorum
from keyquorum.addons.collateral.folder import ADDRESSES
from keyquorum.admin.proposals import Inbox
from keyquorum.admin.proposals.joining import begin
from keyquorum.admin.proposals.planning import plan
from keyquorum_core.changes.topics import Topic
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.joining.documents import CUSTODIANS_POLICY
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, sign_bulletin
from keyquorum_local.layout import CLUSTER, program
from keyquorum_runtime.joining.memory import JoiningStore
from tests.support import forked
from tests.support.cluster import KEY, Running, eventually, make_quick_to_open, operator_of
from tests.support.fakes.fake_issuer import Issuer
from tests.support.lies.scenes.common import Changing, Harmless, Resolving, Way, command, new_key
from tests.support.lies.stage import CUSTODIANS, CommandFailedError, Person, Setting

_ON_THE_BOARD = {"own": False, "setting": Setting.BOARD}
_POLICIES = (Topic("policy"), Topic("policy", "coordinator"))
_CLAIMS = ("in force", "decided")
_LOST = "is-1"


def _signed(me: Person, made: Bulletin) -> bytes:
    return sign_bulletin(made, [operator_of(Running(me.stage.layout, me.stage.cluster))])


def _digest(me: Person, topic: Topic) -> str:
    envelope = me.stage.newest(topic)
    return peek_bulletin(envelope).digest if envelope else ""


# -- the inbox ---------------------------------------------------------------------------------------------------------


def _declare(me: Person) -> None:
    """A ``cluster.yaml`` whose policies have a new classification."""
    me.facts.file = me.path()
    declared = {
        "cluster": CLUSTER,
        "coordinator": JoiningStore(me.stage.layout.coordinator).request.words,
        "operators": {"ops": JoiningStore(me.stage.desk).request.words},
        "custodians": dict.fromkeys(name for name, _ in CUSTODIANS),
        "quorum": 2,
        "classifications": ["research", f"{me.facts.file.name}-x"],
    }
    me.facts.file.write_text(json.dumps(declared))


def _has_policy(me: Person, topic: Topic) -> bool:
    envelope = me.stage.newest(topic)
    return bool(envelope) and f"{me.facts.file.name}-x" in json.dumps(peek_bulletin(envelope).body)


def _claimed(outcomes: Iterable[Mapping[str, object]]) -> None:
    """These commands end well also if the outcome is not known. Only an outcome is a claim."""
    if not all(each.get("outcome") in _CLAIMS for each in outcomes):
        raise CommandFailedError("it claims no outcome")


def _apply(options: str = "") -> Way:
    def way(me: Person) -> None:
        said = me.run(f"cluster apply {{file}} --yes --force {options}")
        if "--wait" not in options:
            _claimed(said["items"] or [said["unchanged"]])

    return way


def _applied(me: Person) -> None:
    _declare(me)
    _apply("--wait")(me)
    me.facts.before = [_digest(me, each) for each in _POLICIES]


def _another_applied(me: Person) -> None:
    mine = me.facts.file
    _applied(me)
    me.facts.file = mine


def _undone(me: Person) -> None:
    """The liar hears a cluster that matches the file, before another file is applied."""
    _applied(me)
    with me.connected():
        _apply()(me)
    with me.connected():
        _another_applied(me)


def _planned(me: Person) -> int:
    said = me.run("cluster plan {file}")
    _claimed([said["unchanged"]])
    return sum(each["kind"] == "policy" for each in said["documents"])


def _policy_file(me: Person) -> None:
    _declare(me)
    inbox = Inbox(me.profile)
    documents = plan(me.facts.file, inbox.view(), inbox.request, int(time.time()))
    me.facts.document = me.path()
    me.facts.document.write_bytes(
        _signed(me, next(each.content for each in documents if each.slot == CUSTODIANS_POLICY))
    )


def _policy_in_force(me: Person) -> str:
    items = me.run("sign --all")["items"]
    # An old board's version is listed beside the ledger's.
    claimed = [each for each in items if each["title"].startswith(CUSTODIANS_POLICY) and each.get("outcome") in _CLAIMS]
    if not claimed:
        raise CommandFailedError("it claims no outcome")
    (item,) = claimed
    return item["digest"]


INBOX = [
    Changing(
        prepare=_undone,
        done=lambda me: all(_has_policy(me, each) for each in _POLICIES),
        ways={"cluster apply": _apply(), "cluster apply --wait": _apply("--wait")},
        **_ON_THE_BOARD,
    ),
    Changing(
        prepare=_applied,
        done=lambda me: not {_digest(me, each) for each in _POLICIES} & set(me.facts.before),
        ways={"cluster apply --again": _apply("--again")},
        **_ON_THE_BOARD,
    ),
    Resolving(
        prepare=_applied,
        change=_another_applied,
        truth=lambda me: sum(not _has_policy(me, each) for each in _POLICIES),
        ways={"cluster plan": _planned},
        **_ON_THE_BOARD,
    ),
    Changing(
        prepare=_policy_file,
        done=lambda me: _has_policy(me, Topic("policy")),
        ways={"sign": lambda me: _claimed(me.run("sign {document} --yes")["items"])},
        **_ON_THE_BOARD,
    ),
    Resolving(
        prepare=_applied,
        change=_applied,
        truth=lambda me: _digest(me, Topic("policy")),
        ways={"sign --all": _policy_in_force},
        **_ON_THE_BOARD,
    ),
]


# -- joining and collateral --------------------------------------------------------------------------------------------


def _admitted(me: Person) -> None:
    """A new owner has asked to join, and the operator has signed."""
    me.facts.link, me.facts.joined = me.stage.link(), me.path() / "profile.toml"
    me.facts.joined.parent.mkdir()
    _applied(me)
    member = begin(me.facts.link, me.facts.joined, "owner", me.name, lambda file: me.passphrase)
    make_quick_to_open(me.facts.joined.with_name(f"{me.name}.key.json"), me.passphrase)
    member.look()
    said = me.run(f"sign {member.request.digest} --words '{member.request.words}'")
    _claimed(said["items"])
    me.facts.words = said["own_words"]


def _copied(me: Person) -> None:
    """A new owner has joined, and then lost all but its recovery copy."""
    _admitted(me)
    me.facts.copy = me.path()
    me.read("join {link} --name {name} --words '{words}' --profile {joined} --recovery-copy {copy}")
    me.facts.joined = me.path() / "profile.toml"


def _has_joined(me: Person) -> bool:
    """The new profile works, and has the custodians' roster."""
    try:
        with keyquorum.connect(me.facts.joined, passphrase=me.passphrase) as client:
            return client.key(KEY).epoch == 1
    except KeyquorumError:
        return False


def _appointed(me: Person) -> None:
    last = me.stage.newest(Topic("collateral-signer"))
    version, now = 1 + (peek_bulletin(last).version if last else 0), int(time.time())
    body = json.loads((me.stage.layout.root / "ops.pub.json").read_text())
    place = {"cluster_id": me.client.profile.roster.cluster_id, "replaces": _digest(me, Topic("collateral-signer"))}
    me.facts.made = Bulletin(CLUSTER, "collateral-signer", version, now - 5, now + 86400, body, **place)
    me.facts.folder = me.path()
    me.facts.folder.mkdir()
    (me.facts.folder / "signer.json").write_bytes(_signed(me, me.facts.made))
    # Without a worker, nothing is fetched. Even so, no vendor's address is left in the settings.
    settings = "".join(f'{each} = "http://{me.stage.liar.address}"\n' for each in ADDRESSES)
    (me.facts.folder / "collateral.toml").write_text(settings)


def _issuer_with_fetcher(me: Person) -> None:
    """The operator is the fetcher too, and reads the keys from a file."""
    last, now = me.stage.newest(Topic("issuers")), int(time.time())
    version = 1 + (peek_bulletin(last).version if last else 0)
    fetcher = operator_of(Running(me.stage.layout, me.stage.cluster)).public.fingerprint
    body = {"ci": {"url": "https://issuer.example", "fetcher": fetcher}}
    place = {"cluster_id": me.client.profile.roster.cluster_id, "replaces": _digest(me, Topic("issuers"))}
    envelope = _signed(me, Bulletin(CLUSTER, "issuers", version, now - 5, now + 86400, body, **place))

    async def enter() -> str:
        return (await me.client._async._session.changes("operator").enter(envelope)).outcome

    eventually(lambda: me.client._run(enter()) == "in force", "the issuers")
    me.facts.keys = me.path()
    me.facts.keys.write_text(json.dumps({"keys": [Issuer().jwk()]}))


MEMBERS = [
    Harmless(
        prepare=_issuer_with_fetcher,
        ways={"collateral issuer": command("collateral issuer ci --url https://issuer.example --keys {keys}")},
        **_ON_THE_BOARD,
    ),
    Changing(
        prepare=_admitted,
        done=_has_joined,
        ways={"join": lambda me: me.read("join {link} --name {name} --words '{words}' --profile {joined}")},
        **_ON_THE_BOARD,
    ),
    Changing(
        prepare=_copied,
        done=_has_joined,
        ways={"identity restore": lambda me: me.read("identity restore {copy} --profile {joined}")},
        **_ON_THE_BOARD,
    ),
    Changing(
        prepare=_appointed,
        done=lambda me: _digest(me, Topic("collateral-signer")) == me.facts.made.digest,
        ways={f"collateral {each}": command(f"collateral {each} {{folder}}") for each in ("deliver", "refresh")},
        **_ON_THE_BOARD,
    ),
]


# -- repairs and drills ------------------------------------------------------------------------------------------------


def _seeds(me: Person) -> list[tuple[object, ...]]:
    return me.stage.select(_LOST, "SELECT 1 FROM epochs JOIN seeds USING (ceremony_id) WHERE key_id = ?", (me.name,))


def _lose_seeds(me: Person) -> None:
    new_key(me)
    eventually(lambda: bool(_seeds(me)), "the custodian has the key")
    file = me.stage.layout.custodian(_LOST) / "keystore.db"
    with me.stage.stopped(me.stage.cluster.custodians[_LOST]), closing(sqlite3.connect(file)) as database, database:
        ceremonies = "SELECT ceremony_id FROM epochs WHERE key_id = ?"
        database.execute(f"DELETE FROM seeds WHERE ceremony_id IN ({ceremonies})", (me.name,))  # noqa: S608
        database.execute("DELETE FROM epochs WHERE key_id = ?", (me.name,))
    assert not _seeds(me)


def _canary(me: Person) -> None:
    me.client.key_create(me.name, policy=keyquorum.KeyPolicy(canary=True, retain_seconds=0))


def _drill(me: Person) -> None:
    report = me.client.drill_run("rotation", me.name).report
    me.facts.drill = report.drill_id
    if not report.passed:
        raise CommandFailedError(f"the drill has failed: {report}")


def _drilled(me: Person) -> None:
    _canary(me)
    _drill(me)


CEREMONIES = [
    Changing(
        prepare=_lose_seeds,
        done=lambda me: bool(_seeds(me)),
        ways={
            "key_repair": lambda me: me.client.key_repair(me.name, _LOST),
            "key repair": command(f"key repair {{name}} --custodian {_LOST}"),
        },
        **_ON_THE_BOARD,
    ),
    Changing(
        prepare=_canary,
        done=lambda me: max(me.stage.epochs(me.name)) > 1,
        ways={"drill_run": _drill, "drill run": command("drill run rotation --key {name}")},
        own=False,
        setting=Setting.DRILLS,
    ),
    Resolving(
        prepare=_drilled,
        change=_drill,
        truth=lambda me: me.facts.drill,
        ways={
            "drill_report": lambda me: me.client.drill_report(me.facts.drill).report.drill_id,
            "drill show": command("drill show {drill}", lambda said, out: said["report"]["drill_id"]),
        },
        own=False,
        setting=Setting.DRILLS,
    ),
]


# -- a custodian's new keys --------------------------------------------------------------------------------------------


def _install_new_keys(me: Person, card: Path) -> None:
    layout, cluster = me.stage.layout, me.stage.cluster
    arguments = [*program("keyquorum-custodian"), "rekey", "--dir", layout.custodian(_LOST), "--json"]
    made = forked.run(arguments, env=cluster.custodians[_LOST].environment, capture_output=True, check=True)
    shutil.copy(json.loads(made.stdout)["card"], card)
    roster = me.path()
    me.run(f"rekey {card} --yes --no-wait --roster {roster} --profile {layout.profile}")
    with me.stage.stopped(*cluster.custodians.values(), cluster.coordinator):
        for folder in (layout.coordinator, *(layout.custodian(name) for name, _ in CUSTODIANS)):
            shutil.copy(roster, folder / "roster.json")


def _with_new_keys(me: Person) -> None:
    """All use the roster with the custodian's new keys, and no key is rotated yet.

    Later calls put the cluster back there. So the liar has true answers about a rotation that has not happened."""
    layout, cluster = me.stage.layout, me.stage.cluster
    kept, me.facts.card = layout.root / "kept", layout.root / "card.json"
    if first := not kept.exists():
        _install_new_keys(me, me.facts.card)
    with me.stage.stopped(*cluster.custodians.values(), cluster.coordinator):
        for each in ("coordinator", "custodians"):
            source, target = (layout.root / each, kept / each) if first else (kept / each, layout.root / each)
            shutil.rmtree(target, ignore_errors=True)
            shutil.copytree(source, target, ignore=shutil.ignore_patterns("*.sock"))


def _rekey(me: Person) -> None:
    if (stage := me.run("rekey {card} --yes --no-wait")["stage"]) != "done":
        raise CommandFailedError(f"it has only come to the stage {stage}")


NEW_KEYS = Changing(
    prepare=_with_new_keys,
    done=lambda me: me.stage.epochs(KEY).get(1) == "retired",
    ways={"rekey": _rekey},
    own=False,
    setting=Setting.NEW_KEYS,
)


def next_roster(me: Person) -> None:
    """The command only writes a file. It asks the custodians whether they have another roster of that version."""
    me.facts.root, me.facts.next = me.stage.layout.root, me.path()
    me.run("roster change {root}/roster.json --operator-key {root}/ops.key.json --out {next}")


OPERATORS = [*INBOX, *MEMBERS, *CEREMONIES, NEW_KEYS, Harmless(ways={"roster change": next_roster}, own=False)]
