"""Every method and command of the client: either a scene that uses it, or the reason why it needs none.

A *way* is a method or a command, as a function of the :class:`Person` that uses it. It reports success by returning.
"""

from __future__ import annotations

import asyncio
import hashlib
import io
import json
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import keyquorum
from keyquorum.admin.operators.orders import peek_order
from keyquorum_core.changes.approvals import Approval, ApprovalRequest, decision
from keyquorum_core.changes.cancellations import ceremony_topic
from keyquorum_core.changes.delegations import Delegation, Delegations, delegations_topic
from keyquorum_core.changes.owners import (
    DataSetValue,
    ListedService,
    ServiceValue,
    cipher_topic,
    ended,
    releasing,
    withdrawn,
)
from keyquorum_core.changes.topics import Topic
from keyquorum_core.changes.transfers import Transfer, acceptance_topic, transfer_topic
from keyquorum_core.job.data_notice import slots_file
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.release.ciphertext import epoch_of
from keyquorum_custodian.operator.client import decide, fetch_approvals
from tests.support.agents import describe
from tests.support.cluster import KEY
from tests.support.lies.stage import CUSTODIANS, CommandFailedError, Person
from tests.support.software import write

Way = Callable[[Person], object]
RESEARCH = {"classification": "research"}
_SECRET = "--key {name} --classification research"
IDLE = "ch"
"""A region without machines, so that no worker runs the job."""


def _nothing(me: Person) -> None:
    """The scene needs no preparation."""


@dataclass(frozen=True, kw_only=True)
class Changing:
    """After a success, ``done`` must be true. ``own``: the scene is about an owner's things, not the cluster's."""

    prepare: Way = _nothing
    done: Callable[[Person], bool]
    ways: Mapping[str, Way]
    own: bool = True


@dataclass(frozen=True, kw_only=True)
class Resolving:
    """The liar records a way's answers before ``change``. Afterwards, the way must return ``truth``."""

    prepare: Way
    change: Way
    truth: Way
    ways: Mapping[str, Way]
    own: bool = True


def _command(line: str, read: Callable[[dict, Path], object] = lambda said, out: None) -> Way:
    """``{out}`` is a new path. ``read`` gets what the command printed, and that path."""

    def way(me: Person) -> object:
        me.facts.out = me.path()
        return read(me.run(line), me.facts.out)

    return way


def _says(member: str) -> Callable[[dict, Path], object]:
    return lambda said, out: said[member]


def _file(me: Person, text: str) -> Path:
    path = me.path()
    path.write_text(text)
    return path


def _job(me: Person, more: str = "") -> Path:
    """A job that returns its folder's name."""
    folder = me.path()
    program = f"import os; open(os.environ['KEYQUORUM_OUTPUT'] + '/name', 'w').write({folder.name!r})"
    settings = 'entrypoint = ["python", "main.py"]\nclassification = "research"\nevidence = ["sev-snp"]\n'
    resources = "[resources]\ncpus = 1\nmemory_mib = 512\ngpus = 0\nwall_seconds = 120\noutput_mib = 8\n"
    return write(
        folder,
        {
            "main.py": f"{program}; print({folder.name!r})",
            "job.toml": f'{settings}regions = ["eu"]\n{more}\n{resources}',
        },
    )


# -- keys --------------------------------------------------------------------------------------------------------------


def _new_key(me: Person) -> None:
    me.client.key_create(me.name)


def _rotate(me: Person) -> None:
    me.client.key_rotate(me.name)


def _rotated_key(me: Person) -> None:
    _new_key(me)
    _rotate(me)


def _key_with_order(me: Person) -> None:
    _new_key(me)
    me.facts.order = me.path()
    me.facts.order.write_bytes(me.client.order_rotation(me.name))


def _is_rotated(me: Person) -> bool:
    epochs = me.stage.epochs(me.name)
    return epochs.get(1) == "retired" and "active" in epochs.values()


def _key_with_files(me: Person) -> None:
    _new_key(me)
    me.facts.plain, me.facts.encrypted = _file(me, "plaintext"), me.path()
    me.client.encrypt(me.name, me.facts.plain, me.facts.encrypted, **RESEARCH)
    me.facts.job, me.facts.service = _job(me), describe(me.path(), me.name)


def _secret(me: Person) -> None:
    me.facts.text, me.facts.secret = me.path().name, me.path()
    me.facts.secret.write_bytes(me.client.cipher(me.name, **RESEARCH).encrypt(me.facts.text.encode()))


def _key_with_secret(me: Person) -> None:
    _new_key(me)
    _secret(me)


def _outdated_secret(me: Person) -> None:
    _key_with_secret(me)
    _rotate(me)
    me.client.cipher(me.name, **RESEARCH).set_oldest(2)


def _release(me: Person) -> None:
    """The coordinator can leave an epoch out. The command must then not name it."""
    if 1 not in me.run("secret release --key {name} --yes")["released"]:
        raise CommandFailedError


def _status(me):
    """Another scene may have left something that cannot be released. The status is printed all the same."""
    try:
        return me.run("cluster status")
    except CommandFailedError as error:
        printed = json.loads(str(error) or "{}")
        if "keys" not in printed:
            raise
        return printed


def _copy(me: Person) -> Path:
    me.facts.copy = me.path()
    me.facts.copy.write_bytes(me.facts.encrypted.read_bytes())
    return me.facts.copy


def _listed_epoch(me: Person) -> int:
    keys = me.client.keys()
    return max((each.epoch for each in keys if each.key_id == me.name), default=0)


def _data_key(me: Person) -> int:
    with me.client.data_key(me.name, **RESEARCH) as key:
        return key.encrypt(me.facts.plain, me.path()).header.epoch


def _derived(me: Person, **epoch: int) -> bytes:
    return me.client.derive_key("tokenize", "names", key=me.name, **RESEARCH, **epoch).key_check


def _later() -> int:
    return int(time.time()) + 3600


@contextmanager
def _approving(me: Person) -> Iterator[None]:
    """The custodians' admins approve everything."""
    over = threading.Event()

    def approve() -> None:
        while not over.wait(0.1):
            for folder in (me.stage.layout.custodian(name) for name, _ in CUSTODIANS):
                for request in asyncio.run(fetch_approvals(folder)):
                    asyncio.run(decide(folder, request["request_id"], request["subject"], approve=True))

    thread = threading.Thread(target=approve)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


def _approved(way: Way) -> Way:
    def approved(me: Person) -> object:
        with _approving(me):
            return way(me)

    return approved


def _waiting_erasure(me: Person) -> None:
    """An erasure that waits for the custodians' admins."""

    def leave(progress: keyquorum.Progress) -> None:
        if progress.detail.startswith("waits for"):
            raise InterruptedError

    _rotated_key(me)
    with suppress(InterruptedError):
        me.client.key_destroy(me.name, 1, progress=leave)
    (me.facts.ceremony,) = (each.ceremony_id for each in me.client.ceremonies(me.name) if each.kind == "destroy")


KEYS = [
    Changing(
        done=lambda me: "active" in me.stage.epochs(me.name).values(),
        ways={"key_create": _new_key, "key create": _command("key create {name}")},
        own=False,
    ),
    Changing(
        prepare=_key_with_order,
        done=_is_rotated,
        ways={
            "key_rotate": _rotate,
            "key rotate": _command("key rotate {name}"),
            "order_send": lambda me: me.client.order_send(me.facts.order.read_bytes()),
            "key send": _command("key send {order} --yes"),
        },
        own=False,
    ),
    Changing(
        prepare=_rotated_key,
        done=lambda me: me.stage.epochs(me.name).get(1) == "destroyed",
        ways={
            "key_destroy": _approved(lambda me: me.client.key_destroy(me.name, 1)),
            "key destroy": _approved(_command("key destroy {name} --epoch 1 --yes")),
        },
        own=False,
    ),
    Changing(
        prepare=_waiting_erasure,
        done=lambda me: bool(me.stage.newest(ceremony_topic(me.facts.ceremony))),
        ways={
            "ceremony_cancel": lambda me: me.client.ceremony_cancel(me.facts.ceremony),
            "key cancel": _command("key cancel {ceremony}"),
        },
        own=False,
    ),
    Resolving(
        prepare=_key_with_files,
        change=_rotate,
        truth=lambda me: max(me.stage.epochs(me.name)),
        ways={
            "key": lambda me: me.client.key(me.name).epoch,
            "keys": _listed_epoch,
            "key_epochs": lambda me: max((each.epoch for each in me.client.key_epochs(me.name)), default=0),
            "key_export": lambda me: me.client.key_export(me.name).epoch,
            "status": lambda me: max(
                (each.epoch for each in me.client.status().keys if each.key_id == me.name), default=0
            ),
            "order_rotation": lambda me: peek_order(me.client.order_rotation(me.name)).epoch - 1,
            "order_repair": lambda me: peek_order(me.client.order_repair(me.name, "ch-1")).epoch,
            "data_key": _data_key,
            "cipher": lambda me: epoch_of(me.client.cipher(me.name, **RESEARCH).encrypt(b"secret")),
            "encrypt": lambda me: me.client.encrypt(me.name, me.facts.plain, me.path(), **RESEARCH).header.epoch,
            "rewrap": lambda me: me.client.rewrap(_copy(me)).header.epoch,
            "submit": lambda me: me.client.submit(me.facts.job, key=me.name, regions=[IDLE]).job.epoch,
            "submit_array": lambda me: (
                me.client.submit_array(me.facts.job, range(1), key=me.name, regions=[IDLE])[0].job.epoch
            ),
            "secret encrypt": _command(f"secret encrypt {{plain}} {_SECRET}", _says("epoch")),
            "secret data-key": _command(f"secret data-key {_SECRET}", _says("epoch")),
            "age_recipient": lambda me: me.client.age_recipient(me.name, **RESEARCH).epoch,
            "age recipient": _command(f"age recipient {_SECRET} --dir {{out}}", _says("epoch")),
            "secret epochs": _command("secret epochs --key {name}", _says("epoch")),
            "key show": _command("key show {name}", _says("epoch")),
            "key list": lambda me: {each["key_id"]: each["epoch"] for each in me.run("key list")["keys"]}.get(me.name),
            "key export": _command("key export {name} --out {out}", _says("epoch")),
            "cluster status": lambda me: max(
                (each["epoch"] for each in _status(me)["keys"] if each["key_id"] == me.name), default=0
            ),
            "data encrypt": _command(
                "data encrypt {plain} {out} --key {name} --classification research", _says("epoch")
            ),
            "data rewrap": lambda me: me.run(f"data rewrap {_copy(me)}")["epoch"],
            "job submit": _command("job submit {job} --key {name} --region " + IDLE, _says("epoch")),
        },
        own=False,
    ),
    Resolving(
        prepare=_new_key,
        change=_rotate,
        truth=lambda me: _derived(me, epoch=2),
        ways={"derive_key": _derived},
        own=False,
    ),
    Changing(
        prepare=_rotated_key,
        done=lambda me: bool(me.stage.newest(cipher_topic(me.identity, me.owner, me.name, "secrets"))),
        ways={"secret oldest": _command("secret oldest 2 --key {name}")},
        own=False,
    ),
    Changing(
        prepare=_outdated_secret,
        done=lambda me: bool(me.stage.newest(releasing(me.name, 1, slots_file(me.owner, "secrets")))),
        ways={"secret release": _release},
        own=False,
    ),
    Resolving(
        prepare=_key_with_secret,
        change=_rotate,
        truth=lambda me: max(me.stage.epochs(me.name)),
        ways={"secret rewrap": _command(f"secret rewrap {{secret}} {_SECRET}", _says("epoch"))},
        own=False,
    ),
    Resolving(
        prepare=_key_with_secret,
        change=_secret,
        truth=lambda me: me.facts.text,
        ways={
            "secret decrypt": _command(
                f"secret decrypt {{secret}} {{out}} {_SECRET}", lambda said, out: out.read_text()
            )
        },
        own=False,
    ),
]


# -- data files --------------------------------------------------------------------------------------------------------


def _encrypt(me: Person) -> None:
    me.facts.text, me.facts.encrypted = me.path().name, me.path()
    me.client.encrypt(KEY, _file(me, me.facts.text), me.facts.encrypted, name=me.facts.text, **RESEARCH)


def _decrypt(me: Person) -> str:
    me.client.decrypt(me.facts.encrypted, sink := io.BytesIO())
    return sink.getvalue().decode()


def _digest(me: Person) -> None:
    me.facts.digest = hashlib.sha256(me.name.encode()).hexdigest()


def _registered(me: Person) -> None:
    _digest(me)
    me.client.data_register(KEY, 1, [me.facts.digest])


def _notice(me: Person, subject: str) -> int | None:
    query = "SELECT value FROM data_notices WHERE key_id = ? AND owner = ? AND subject = ?"
    rows = me.stage.rows(query, KEY, me.owner, subject)
    return rows[0][0] if rows else None


FILES = [
    Resolving(
        prepare=_encrypt,
        change=_encrypt,
        truth=lambda me: me.facts.text,
        ways={
            "decrypt": _decrypt,
            "data decrypt": _command("data decrypt {encrypted} {out}", lambda said, out: out.read_text()),
        },
    ),
    Changing(
        prepare=_digest,
        done=lambda me: _notice(me, me.facts.digest) == 1,
        ways={
            "data_register": _registered,
            "data register": _command(f"data register --digest {{digest}} --key {KEY} --epoch 1"),
        },
    ),
    Changing(
        prepare=_registered,
        done=lambda me: _notice(me, me.facts.digest) == 0,
        ways={
            "data_deregister": lambda me: me.client.data_deregister(KEY, 1, [me.facts.digest]),
            "data deregister": _command(f"data deregister --digest {{digest}} --key {KEY} --epoch 1"),
        },
    ),
    Changing(
        prepare=lambda me: me.client.data_postpone(KEY, 1, 0),
        done=lambda me: bool(_notice(me, "until")),
        ways={
            "data_postpone": lambda me: me.client.data_postpone(KEY, 1, _later()),
            "data postpone": _command(f"data postpone --key {KEY} --epoch 1 --for 1d"),
        },
    ),
]


# -- data sets and grants ----------------------------------------------------------------------------------------------


def _seal(me: Person, key: str = KEY) -> None:
    me.facts.sealed = me.path()
    owner = {"identity": me.stage.layout.root / f"{me.owner}.key.json", "passphrase": me.passphrase}
    source, to = _file(me, me.facts.sealed.name), me.client.key_export(key)
    me.facts.digest = keyquorum.seal(source, me.facts.sealed, to=to, name=me.name, **RESEARCH, **owner).digest


def _push(me: Person) -> None:
    _seal(me)
    me.client.data_push(me.facts.sealed)


def _replace(me: Person) -> None:
    me.client.data_remove(me.name)
    _push(me)


def _data_set(me: Person) -> DataSetValue | None:
    content = me.stage.newest(Topic(DataSetValue.KIND, me.name, me.identity))
    return DataSetValue.of(content) if content else None


def _meaning(me: Person) -> str:
    value = _data_set(me)
    return value.digest if value else ""


def _grant(me: Person) -> None:
    me.facts.to = me.other
    me.facts.grant = me.client.grant_create(me.name, to=me.other, until="1h").id


def _granted(me: Person) -> None:
    _push(me)
    _grant(me)


def _granted_and_replaced(me: Person) -> None:
    """The liar hears how a grant for the earlier data set of this name succeeds."""
    _granted(me)
    _replace(me)


def _is_granted(me: Person) -> bool:
    value = _data_set(me)
    if value is None or value.digest != me.facts.digest or not value.grants:
        return False
    listed = [each.grant for each in me.client.grants() if each.id in value.ids]
    return all(each.data_sha256 == me.facts.digest for each in listed)


def _as_other(me: Person) -> Person:
    return Person(me.stage, me.other, me.name, me.folder)


def _requested(me: Person) -> None:
    _push(me)
    with _as_other(me).connected() as other:
        data = f"{me.owner}/{me.name}"
        keys = me.stage.layout.root / f"{me.owner}.pub.json"
        folder = _job(me, f'[data]\n"{data}" = "/data/set"')
        me.facts.request = other.client.grant_request(data, folder, identity=keys).id
    with me.client.grant_review(me.facts.request) as review:
        me.facts.reviewed = review.digest


def _pushed_under_an_old_epoch(me: Person) -> None:
    _new_key(me)
    _seal(me, me.name)
    me.client.data_push(me.facts.sealed)
    _rotate(me)


def _is_rewrapped(me: Person) -> bool:
    """Custodians keep the new epoch for the data set."""
    return bool(me.stage.rows("SELECT 1 FROM data_notices WHERE key_id = ? AND epoch = 2 AND value = 1", me.name))


DATA_SETS = [
    Changing(
        prepare=_seal,
        done=lambda me: _meaning(me) == me.facts.digest,
        ways={
            "data_push": lambda me: me.client.data_push(me.facts.sealed),
            "data push": _command("data push {sealed}"),
        },
    ),
    Changing(
        prepare=_push,
        done=lambda me: _data_set(me) is not None and not _meaning(me),
        ways={
            "data_remove": lambda me: me.client.data_remove(me.name),
            "data remove": _command("data remove {name} --yes"),
        },
    ),
    Changing(
        prepare=_pushed_under_an_old_epoch,
        done=_is_rewrapped,
        ways={"data_rewrap": lambda me: me.client.data_rewrap(me.name)},
        own=False,
    ),
    Resolving(
        prepare=_push,
        change=_replace,
        truth=_meaning,
        ways={
            "data_set": lambda me: me.client.data_set(me.name).digest,
            "data_pull": lambda me: me.client.data_pull(me.name, me.path()).digest,
            "data pull": _command("data pull {name} {out}", _says("digest")),
        },
    ),
    Changing(
        prepare=_granted_and_replaced,
        done=_is_granted,
        ways={"grant_create": _grant, "grant create": _command("grant create {name} --to {to} --until 1h")},
    ),
    Changing(
        prepare=_requested,
        done=_is_granted,
        ways={
            "grant_approve": lambda me: me.client.grant_approve(me.facts.request, me.facts.reviewed),
            "grant review": _command("grant review {request} --approve {reviewed}"),
        },
    ),
    Changing(
        prepare=_granted,
        done=lambda me: bool(me.stage.newest(ended(me.identity, me.facts.grant))),
        ways={
            "grant_revoke": lambda me: me.client.grant_revoke(me.facts.grant),
            "grant revoke": _command("grant revoke {grant}"),
        },
    ),
]


# -- services ----------------------------------------------------------------------------------------------------------


def _describe(me: Person) -> None:
    me.facts.service = describe(me.path(), me.name)


def _serve(me: Person) -> None:
    me.client.service_create(me.facts.service, key=KEY, until="1h")


def _served_twice(me: Person) -> None:
    """The liar hears a list that has only the first service of this name."""
    _describe(me)
    _serve(me)
    me.client.services()
    _serve(me)


def _listed(me: Person) -> tuple[ListedService, ...]:
    content = me.stage.newest(Topic(ServiceValue.KIND, me.name, me.identity))
    return ServiceValue.of(content).services if content else ()


def _has_ended(me: Person) -> bool:
    withdrawal = me.stage.newest(withdrawn(me.identity, me.name))
    until = peek_bulletin(withdrawal).issued_at if withdrawal else 0
    return all(each.issued_at <= until or me.stage.newest(ended(me.identity, each.id)) for each in _listed(me))


def _to_update(me: Person) -> None:
    _served_twice(me)
    me.facts.earlier = {each.id for each in _listed(me)}


def _is_updated(me: Person) -> bool:
    has_ended = all(me.stage.newest(ended(me.identity, each)) for each in me.facts.earlier)
    return has_ended and any(each.id not in me.facts.earlier for each in _listed(me))


SERVICES = [
    Changing(
        prepare=_to_update,
        done=_is_updated,
        ways={
            "service_update": lambda me: me.client.service_update(me.facts.service),
            "service update": _command("service update {service}"),
        },
    ),
    Changing(
        prepare=_describe,
        done=lambda me: bool(_listed(me)),
        ways={
            "service_create": _serve,
            "service create": _command(f"service create {{service}} --key {KEY} --until 1h"),
        },
    ),
    Changing(
        prepare=_served_twice,
        done=_has_ended,
        ways={
            "service_revoke": lambda me: me.client.service_revoke(me.name),
            "service revoke": _command("service revoke {name}"),
        },
    ),
]


def _served_once(me: Person) -> None:
    _describe(me)
    me.facts.id = me.client.service_create(me.facts.service, key=KEY, until="1h").id


BY_ID = Changing(
    prepare=_served_once, done=_has_ended, ways={"service_revoke ID": lambda me: me.client.service_revoke(me.facts.id)}
)
"""Only the second of its two withdrawals ends the service."""


# -- the operators' revocations ----------------------------------------------------------------------------------------


_SUBJECTS = {
    **{each: each for each in ("job", "hardware", "measurement")},
    **dict.fromkeys(("worker", "owner", "policy", "roster"), "worker"),
}
"""For each target, the fact that has the form of its subjects."""


def _revocations(me: Person) -> bytes:
    """A revocation applies from its leaf on, before custodians store the list as accepted."""
    return me.stage.newest(Topic("revocations"))


def _subject(me: Person) -> None:
    digest = hashlib.sha256(me.path().name.encode()).hexdigest()
    me.facts.worker, me.facts.job = digest, "".join(chr(ord("a") + int(each, 16)) for each in digest[:25]) + "a"
    me.facts.hardware, me.facts.measurement = f"tpm2:{digest}", f"sev-snp:{digest}"


def _signed_revocation(me: Person) -> None:
    _subject(me)
    me.facts.document = me.path()
    me.run("revoke worker {worker} --reason test --unknown --out {document}")


def _is_revoked(me: Person) -> bool:
    envelope = _revocations(me)
    subjects = {each["subject"] for each in peek_bulletin(envelope).body["revoked"]} if envelope else set()
    return bool(subjects & {me.facts.worker, me.facts.job, me.facts.hardware, me.facts.measurement})


def _revoke(me: Person) -> None:
    _subject(me)
    me.run("revoke worker {worker} --reason test --unknown")


def _held_version(me: Person) -> int:
    document = me.client.revocations().document
    return document.version if document else 0


REVOCATIONS = [
    Changing(
        prepare=_signed_revocation,
        done=_is_revoked,
        ways={
            "revoke": lambda me: me.client.revoke(me.facts.document.read_bytes()),
            "revoke send": _command("revoke send {document}"),
        },
        own=False,
    ),
    Changing(
        prepare=_subject,
        done=_is_revoked,
        ways={
            **{
                f"revoke {target}": _command(f"revoke {target} {{{subject}}} --reason test --unknown")
                for target, subject in _SUBJECTS.items()
            },
            "job revoke": _command("job revoke {job} --reason test --unknown"),
        },
        own=False,
    ),
    Resolving(
        prepare=_revoke,
        change=_revoke,
        truth=lambda me: peek_bulletin(_revocations(me)).version,
        ways={"revocations": _held_version, "revoke list": _command("revoke list", _says("version"))},
        own=False,
    ),
]


# -- approvals ---------------------------------------------------------------------------------------------------------


def _is_asked(me: Person) -> None:
    with Person(me.stage, me.other, me.name, me.folder).connected() as other:
        me.facts.id = other.client.approval_ask(me.owner, me.name, key=KEY, **RESEARCH).digest


def _has_approved(me: Person) -> None:
    _is_asked(me)
    me.client.approve(me.facts.id)


def _decision(me: Person) -> Approval | None:
    content = me.stage.newest(decision(me.facts.id, me.identity.fingerprint))
    return Approval.of(content) if content else None


def _has_asked(me: Person) -> bool:
    content = me.stage.newest(Topic(ApprovalRequest.KIND, "", me.identity))
    return bool(content) and ApprovalRequest.of(content).reason == me.name


APPROVALS = [
    Changing(
        done=_has_asked,
        ways={
            "approval_ask": lambda me: me.client.approval_ask(me.other, me.name, key=KEY, **RESEARCH),
            "approval ask": lambda me: me.run(
                f"approval ask --to {me.other} --reason {{name}} --key {KEY} --classification research"
            ),
        },
    ),
    Changing(
        prepare=_has_approved,
        done=lambda me: _decision(me).refusal == "no",
        ways={"approve": lambda me: me.client.approve(me.facts.id, refuse="no")},
    ),
]

# -- transfers ---------------------------------------------------------------------------------------------------------


def _transfer(me: Person) -> Transfer | None:
    envelope = me.stage.newest(transfer_topic(me.identity.fingerprint))
    return Transfer.read(peek_bulletin(envelope)) if envelope else None


def _heir(me: Person) -> str:
    found = _transfer(me)
    return found.heir if found else ""


def _give(me: Person) -> None:
    me.client.transfer(me.other)


def _keep(me: Person) -> None:
    me.client.transfer_cancel()
    me.facts.heir = me.other


def _ordered_transfer(me: Person) -> None:
    _keep(me)
    me.facts.order = me.path()
    me.facts.order.write_bytes(me.client.order_transfer(me.owner, me.other))


def _be_named(me: Person) -> None:
    with Person(me.stage, me.other, me.name, me.folder).connected() as giver:
        me.facts.giver, me.facts.transfer = me.other, giver.client.transfer(me.owner).digest


def _heirs_of(transfers: Iterable[Mapping[str, object]]) -> object:
    return next((each["heir"] for each in transfers), "")


TRANSFERS = [
    Changing(
        prepare=_keep,
        done=lambda me: _heir(me) == me.other,
        ways={"transfer": _give, "identity transfer": _command("identity transfer --to {heir} --yes")},
    ),
    Changing(
        prepare=_ordered_transfer,
        done=lambda me: _heir(me) == me.other,
        ways={
            "transfer_send": lambda me: me.client.transfer_send(me.facts.order.read_bytes()),
            "identity send": _command("identity send {order}"),
        },
        own=False,
    ),
    Changing(
        prepare=_give,
        done=lambda me: not _heir(me),
        ways={"transfer_cancel": _keep, "identity cancel": _command("identity cancel")},
    ),
    Changing(
        prepare=_be_named,
        done=lambda me: bool(me.stage.newest(acceptance_topic(me.facts.transfer))),
        ways={
            "transfer_accept": lambda me: me.client.transfer_accept(me.other),
            "identity accept": _command("identity accept {giver} --yes"),
        },
    ),
    Resolving(
        prepare=_keep,
        change=_give,
        truth=_heir,
        ways={
            "owner": lambda me: _heirs_of(each.as_dict() for each in me.client.owner().transfers),
            "identity show": _command("identity show", lambda said, out: _heirs_of(said["transfers"])),
        },
    ),
    Resolving(
        prepare=_nothing,
        change=_nothing,
        truth=lambda me: (me.identity.fingerprint,),
        ways={"subjects": lambda me: me.client.subjects("owner", me.owner)},
        own=False,
    ),
]

# -- teams -------------------------------------------------------------------------------------------------------------


def _delegate(me: Person) -> object:
    return me.client.team_add(me.name, until="1h", issuer="github", claims={"sub": me.path().name})


def _delegation(me: Person) -> Delegation | None:
    content = me.stage.newest(delegations_topic(me.owner, me.identity))
    return Delegations.of(content).find(me.name) if content else None


TEAMS = [
    Changing(
        done=lambda me: _delegation(me) is not None,
        ways={
            "team_add": _delegate,
            "team add": lambda me: me.run(f"team add {{name}} --until 1h --issuer a --claim sub={me.name}"),
        },
    ),
    Changing(
        prepare=_delegate,
        done=lambda me: _delegation(me) is None,
        ways={"team_remove": lambda me: me.client.team_remove(me.name), "team remove": _command("team remove {name}")},
    ),
    Resolving(
        prepare=_delegate,
        change=_delegate,
        truth=lambda me: dict(_delegation(me).claims),
        ways={
            "team": lambda me: next(each.claims for each in me.client.team() if each.name == me.name),
            "team show": lambda me: next(
                each["claims"] for each in me.run("team show")["delegations"] if each["name"] == me.name
            ),
        },
    ),
]

# -- results -----------------------------------------------------------------------------------------------------------


def _run_job(me: Person) -> None:
    folder = _job(me)
    me.facts.text, me.facts.id = folder.name, me.client.submit(folder, key=KEY).id
    assert me.client.wait(me.facts.id, timeout=240) == "completed"


def _result(me: Person) -> str:
    with me.client.result(me.facts.id) as result:
        return result.files["name"].decode()


JOBS = [
    Resolving(
        prepare=_run_job,
        change=_run_job,
        truth=lambda me: me.facts.text,
        ways={
            "result": _result,
            "logs": lambda me: b"".join(me.client.logs(me.facts.id)).decode().strip(),
            "job logs": _command("job logs {id}", lambda said, out: said["log"].strip()),
            "job result": _command("job result {id} --out {out}", lambda said, out: (out / "name").read_text()),
        },
    )
]

SCENES = {
    name: scene
    for scene in (*KEYS, *FILES, *DATA_SETS, *SERVICES, *REVOCATIONS, *TRANSFERS, *APPROVALS, *TEAMS, *JOBS)
    for name in scene.ways
}  # fmt: skip

NO_SCENE = {
    "It only shows what the coordinator says.": (
        "ceremonies, data_sets, drills, grant_reviews, grants, job, jobs, key_dependents, services, wait, watch,"
        " workers, data list, drill list, grant list, job list, job status, key ceremonies, service list, worker show"
    ),
    "It changes only what the coordinator stores or does. Custodians have no state for it.": (
        "cancel, delete, drill_cancel, grant_refuse, grant_request, grant_show, grant_withdraw,"
        " service_scale, submit_packed, collateral deliver, collateral refresh, drill cancel, grant request,"
        " grant withdraw, job cancel, job delete, service scale"
    ),
    "It needs a custodian that has lost its seeds (test_hostile_ceremony_coordinator.py).": "key_repair, key repair",
    "The coordinator itself signs a drill's report.": "drill_report, drill_run, drill run, drill show",
    "It returns only documents that name their subject, and verifies their signatures or leaves that to the reader.": (
        "certificate_offers, fetch_packed, grant_review, order_destruction, telemetry, job fetch, job telemetry"
    ),
    "It uses the same calls as a scene.": (
        "age_file_key, approvals, approval list, data_ids, confirm, team profile, drill_documents, grant_digest,"
        " cluster calendar, console, data confirm, drill prepare, grant digest, prepare detokenize, prepare run,"
        " order_transfer"
    ),
    "It only calls the methods of a cipher.": "gateway serve",
    "It reads the ledger over HTTP (test_lying_log.py).": (
        "grant_uses, audit exposure, audit report, audit watch, grant uses, ledger checkpoint, ledger export,"
        " ledger prove, ledger verify"
    ),
    "It uses the board, which has a listener of its own (test_lying_board.py).": (
        "cluster apply, cluster plan, join, rekey, renew, sign"
    ),
    "It works on local files.": (
        "age identity,"
        " close, data show, job pack, job unpack, prepare budget, roster change, roster follow, roster show, seal,"
        " unlock"
    ),
}
"""The methods and commands without a scene, by reason."""
