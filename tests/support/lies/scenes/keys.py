"""Scenes with keys, their epochs and small secrets."""

from __future__ import annotations

import json
import secrets
from contextlib import suppress
from functools import partial
from pathlib import Path

import keyquorum
from keyquorum.addons.gateway.callers import add_caller
from keyquorum.admin.keys.orders import peek_order
from keyquorum.secrets.age.recipient import RecipientFile
from keyquorum.secrets.age.stanza import FILE_KEY_BYTES, Stanza
from keyquorum_core.changes.cancellations import ceremony_topic
from keyquorum_core.changes.owners import (
    cipher_topic,
    releasing,
)
from keyquorum_core.changes.rules import name_of
from keyquorum_core.datasets.sealing_key import SealingKey
from keyquorum_core.job.data_notice import slots_file
from keyquorum_core.release.ciphertext import epoch_of
from tests.support.agents import describe
from tests.support.cluster import KEY
from tests.support.lies.scenes.common import (
    IDLE,
    RESEARCH,
    SECRET,
    Changing,
    Resolving,
    command,
    fetch,
    first_line,
    job_folder,
    new_key,
    rotate,
    says,
    text_file,
    with_approvals,
)
from tests.support.lies.stage import CommandFailedError, Person


def _rotated_key(me: Person) -> None:
    new_key(me)
    rotate(me)


def _key_with_order(me: Person) -> None:
    new_key(me)
    me.facts.order = me.path()
    me.facts.order.write_bytes(me.client.order_rotation(me.name))


def _is_rotated(me: Person) -> bool:
    epochs = me.stage.epochs(me.name)
    return epochs.get(1) == "retired" and "active" in epochs.values()


def _key_with_files(me: Person) -> None:
    new_key(me)
    me.facts.plain, me.facts.encrypted = text_file(me, "plaintext"), me.path()
    me.client.encrypt(me.name, me.facts.plain, me.facts.encrypted, **RESEARCH)
    me.facts.job, me.facts.service = job_folder(me), describe(me.path(), me.name)


def _secret(me: Person) -> None:
    me.facts.text, me.facts.secret = me.path().name, me.path()
    me.facts.secret.write_bytes(me.client.cipher(me.name, **RESEARCH).encrypt(me.facts.text.encode()))


def _key_with_secret(me: Person) -> None:
    new_key(me)
    _secret(me)


def _outdated_secret(me: Person) -> None:
    _key_with_secret(me)
    rotate(me)
    me.client.cipher(me.name, **RESEARCH).set_oldest(2)


def _release(me: Person) -> None:
    """The coordinator can leave an epoch out. The command must then not name it."""
    if 1 not in me.run("secret release --key {name} --yes")["released"]:
        raise CommandFailedError("it does not name the epoch")


def _epoch_in_status(line, me):
    """Another scene may have left something that cannot be released. The status is printed all the same."""
    try:
        printed = me.run(line)
    except CommandFailedError as error:
        printed = json.loads(str(error) or "{}")
        if "keys" not in printed:
            raise
    return max((key["epoch"] for key in printed["keys"] if key["key_id"] == me.name), default=0)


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


def _waiting_erasure(me: Person) -> None:
    _rotated_key(me)
    order_erasure(me)


def order_erasure(me: Person) -> None:
    """An erasure of epoch 1 that waits for the custodians' admins."""

    def leave(progress: keyquorum.Progress) -> None:
        if progress.detail.startswith("waits for"):
            raise InterruptedError

    with suppress(InterruptedError):
        me.client.key_destroy(me.name, 1, progress=leave)
    (me.facts.ceremony,) = (each.ceremony_id for each in me.client.ceremonies(me.name) if each.kind == "destroy")


def _ordered_erasure(me: Person) -> tuple[int, str]:
    plan = peek_order(me.client.order_destruction(me.name, me.facts.epoch))
    return plan.epoch, plan.certificate


def _to_erase(me: Person) -> None:
    _rotated_key(me)
    me.facts.epoch = 1


def _to_erase_next(me: Person) -> None:
    rotate(me)
    me.facts.epoch = 2


def _certificate(me: Person) -> tuple[int, str]:
    ((envelope,),) = me.stage.rows("SELECT certificate FROM epochs WHERE key_id = ? AND epoch = 2", me.name)
    return 2, name_of(envelope).digest


def _age_file(me: Person) -> None:
    to = RecipientFile.parse(me.client.age_recipient(KEY, **RESEARCH).encoded)
    me.facts.file_key = secrets.token_bytes(FILE_KEY_BYTES)
    me.facts.stanza = Stanza.of(me.facts.file_key, to, SealingKey.open(to.sealing_key))


def _executors_epoch(me: Person) -> int:
    with me.client.executor(key=me.name, regions=[IDLE], **RESEARCH) as executor:
        return me.client.job(executor.jobs[0]).epoch


def _gateways_epoch(me: Person) -> int:
    me.facts.config = me.path()
    token = add_caller(me.facts.config, "app", [me.name], ["encrypt"], None, RESEARCH)
    with me.serving("gateway serve --config {config} --listen 127.0.0.1:0") as output:
        url = f"{json.loads(first_line(output))['transit']}/v1/transit/encrypt/{me.name}"
        answer = fetch(url, {"X-Vault-Token": token}, b'{"plaintext": "c2VjcmV0"}')
    return json.loads(answer)["data"]["key_version"]


KEYS = [
    Resolving(
        prepare=_to_erase,
        change=_to_erase_next,
        truth=_certificate,
        ways={"order_destruction": _ordered_erasure},
        own=False,
    ),
    Resolving(
        prepare=_age_file,
        change=_age_file,
        truth=lambda me: me.facts.file_key,
        ways={"age_file_key": lambda me: me.client.age_file_key(me.facts.stanza.arguments, me.facts.stanza.body)},
    ),
    Changing(
        done=lambda me: "active" in me.stage.epochs(me.name).values(),
        ways={"key_create": new_key, "key create": command("key create {name}")},
        own=False,
    ),
    Changing(
        prepare=_key_with_order,
        done=_is_rotated,
        ways={
            "key_rotate": rotate,
            "key rotate": command("key rotate {name}"),
            "order_send": lambda me: me.client.order_send(me.facts.order.read_bytes()),
            "key send": command("key send {order} --yes"),
        },
        own=False,
    ),
    Changing(
        prepare=_rotated_key,
        done=lambda me: me.stage.epochs(me.name).get(1) == "destroyed",
        ways={
            "key_destroy": with_approvals(lambda me: me.client.key_destroy(me.name, 1)),
            "key destroy": with_approvals(command("key destroy {name} --epoch 1 --yes")),
        },
        own=False,
    ),
    Changing(
        prepare=_waiting_erasure,
        done=lambda me: bool(me.stage.newest(ceremony_topic(me.facts.ceremony))),
        ways={
            "ceremony_cancel": lambda me: me.client.ceremony_cancel(me.facts.ceremony),
            "key cancel": command("key cancel {ceremony}"),
        },
        own=False,
    ),
    Resolving(
        prepare=_key_with_files,
        change=rotate,
        truth=lambda me: max(me.stage.epochs(me.name)),
        ways={
            "gateway serve": _gateways_epoch,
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
            "executor": _executors_epoch,
            "submit_array": lambda me: (
                me.client.submit_array(me.facts.job, range(1), key=me.name, regions=[IDLE])[0].job.epoch
            ),
            "secret encrypt": command(f"secret encrypt {{plain}} {SECRET}", says("epoch")),
            "secret data-key": command(f"secret data-key {SECRET}", says("epoch")),
            "age_recipient": lambda me: me.client.age_recipient(me.name, **RESEARCH).epoch,
            "age recipient": command(f"age recipient {SECRET} --dir {{out}}", says("epoch")),
            "secret epochs": command("secret epochs --key {name}", says("epoch")),
            "key show": command("key show {name}", says("epoch")),
            "key list": lambda me: {each["key_id"]: each["epoch"] for each in me.run("key list")["keys"]}.get(me.name),
            "key export": command("key export {name} --out {out}", says("epoch")),
            "status --all": partial(_epoch_in_status, "status --all"),
            "cluster status": partial(_epoch_in_status, "cluster status"),
            "data encrypt": command("data encrypt {plain} {out} --key {name} --classification research", says("epoch")),
            "data rewrap": lambda me: me.run(f"data rewrap {_copy(me)}")["epoch"],
            "job submit": command("job submit {job} --key {name} --region " + IDLE, says("epoch")),
        },
        own=False,
    ),
    Resolving(
        prepare=new_key,
        change=rotate,
        truth=lambda me: _derived(me, epoch=2),
        ways={"derive_key": _derived},
        own=False,
    ),
    Changing(
        prepare=_rotated_key,
        done=lambda me: bool(me.stage.newest(cipher_topic(me.identity, me.owner, me.name, "secrets"))),
        ways={"secret oldest": command("secret oldest 2 --key {name}")},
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
        change=rotate,
        truth=lambda me: max(me.stage.epochs(me.name)),
        ways={"secret rewrap": command(f"secret rewrap {{secret}} {SECRET}", says("epoch"))},
        own=False,
    ),
    Resolving(
        prepare=_key_with_secret,
        change=_secret,
        truth=lambda me: me.facts.text,
        ways={
            "secret decrypt": command(f"secret decrypt {{secret}} {{out}} {SECRET}", lambda said, out: out.read_text())
        },
        own=False,
    ),
]
