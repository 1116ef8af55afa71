"""The main uses of a cluster. Each asserts that its values are right, and raises if it fails although it must not.

The use of a key needs only a quorum (G6). With "2 of 3", a decision or a confirmed key needs the liar too. So these
steps may end with a clear error.
"""

from __future__ import annotations

import io
import re
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

from keyquorum import KeyPolicy
from keyquorum_core.errors import KeyquorumError, Reason
from tests.support.agents import Agent, describe
from tests.support.cluster import KEY
from tests.support.lies.custodian.processes import LIAR
from tests.support.lies.scenes import SCENES
from tests.support.lies.scenes.common import RESEARCH, job_folder, text_file
from tests.support.lies.scenes.data_sets import as_other
from tests.support.lies.stage import CommandFailedError, Person

_TEXT = "only for a quorum"
_COPY = "import os, shutil; shutil.copy('/data/set', os.environ['KEYQUORUM_OUTPUT'] + '/name')"
_UNCLEAR = re.compile(r'"reason": "INTERNAL"|unexpected error|Traceback')
Lying = AbstractContextManager[str]
"""The custodian lies within this block. Its value is the lie, or empty."""


@contextmanager
def _may_fail(lie: str) -> Iterator[None]:
    try:
        yield
    except (KeyquorumError, CommandFailedError) as error:
        if not lie or _UNCLEAR.search(str(error)) or getattr(error, "reason", None) is Reason.INTERNAL:
            raise
        words = f"{error} {getattr(error, 'details', '')}"
        if LIAR not in words and "got de-1, is-1" not in words:
            raise AssertionError("the error does not show who is missing") from error


def _put(me: Person) -> None:
    sealed = me.path()
    me.client.encrypt(KEY, text_file(me, _TEXT), sealed, name=me.name, **RESEARCH)
    me.client.data_push(sealed)


def _get(me: Person, name: str) -> None:
    me.client.data_pull(name, pulled := me.path())
    me.client.decrypt(pulled, sink := io.BytesIO())
    assert sink.getvalue().decode() == _TEXT


def _output(me: Person, folder, key: str = KEY) -> str:
    job = me.client.submit(folder, key=key).id
    assert me.client.wait(job, timeout=60) == "completed", me.client.job(job)
    with me.client.result(job) as result:
        return result.files["name"].decode()


def furnish(me: Person) -> None:
    """Make what the uses only read: a key, a data set, the other owner's grant, and a service. All are ``kept``."""
    me.client.key_create(me.name, policy=KeyPolicy(reattest_seconds=1))
    _put(me)
    with as_other(me).connected() as other:
        _put(other)
        other.client.grant_create(me.name, to=me.owner, until="10d", unrestricted=True)
    me.client.service_create(describe(me.path(), me.name), key=KEY, until="10d")


def job(me: Person, lying: Lying) -> None:
    folder = job_folder(me)
    with lying:
        assert _output(me, folder) == folder.name


def long_job(me: Person, lying: Lying) -> None:
    """Its worker attests again while it runs. One custodian must not end the lease."""
    folder = job_folder(me)
    with (folder / "main.py").open("a") as program:
        program.write("; import time; time.sleep(2.5)")
    with lying:
        assert _output(me, folder, "kept") == folder.name


def granted_job(me: Person, lying: Lying) -> None:
    folder = job_folder(me, '[data]\n"bob/kept" = "/data/set"')
    (folder / "main.py").write_text(_COPY)
    with lying:
        assert _output(me, folder) == _TEXT


def data_set(me: Person, lying: Lying) -> None:
    is_stored = False
    with lying as lie:
        _get(me, "kept")
        with _may_fail(lie):
            _put(me)
            is_stored = True
    if is_stored:
        _get(me, me.name)


def secret(me: Person, lying: Lying) -> None:
    """Each step has a new client, which has no key from the step before."""
    made = [me.client.cipher(KEY, **RESEARCH).encrypt(_TEXT.encode())]
    with lying as lie, me.connected():
        assert me.client.cipher(KEY, **RESEARCH).decrypt(made.pop()) == _TEXT.encode()
        with _may_fail(lie):
            made.append(me.client.cipher(KEY, **RESEARCH).encrypt(_TEXT.encode()))
    for each in made:
        with me.connected():
            assert me.client.cipher(KEY, **RESEARCH).decrypt(each) == _TEXT.encode()


def service(me: Person, lying: Lying) -> None:
    settings = 'files = [{secret = "TOKEN", path = "token"}]'
    with lying, Agent(me.stage.layout, "run", "alice/kept", settings=settings) as agent:
        agent.ready()
        assert (agent.files / "token").read_text() == "token of kept"
        assert not _UNCLEAR.search(agent.output), agent.output


def _change(name: str, *, despite_errors: bool = False):
    """A scene of the lying coordinator. With ``despite_errors``, a quorum must have the change whatever is reported."""
    scene = SCENES[name]

    def use(me: Person, lying: Lying) -> None:
        scene.prepare(me)
        with lying as lie:
            with _may_fail(lie):
                scene.ways[name](me)
                assert scene.done(me), "it reported a success"
            assert not despite_errors or scene.done(me), "the liar has kept the change from the others"

    return use


def status(me: Person, lying: Lying) -> None:
    with lying as lie:
        found = me.client.status(patient=False)
        assert found.quorum_reachable, found.headline
        assert found.ledger.state not in ("behind", "forked"), found.headline
        blamed = {each.custodian: each.why for each in found.custodians if each.why}
        assert blamed.keys() <= ({LIAR} if lie else set()), blamed
        keys = [(each.key_id, each.epoch) for each in found.keys]
        assert keys == [(KEY, 1), ("kept", 1)], keys
        try:
            printed = me.read("cluster status")
        except CommandFailedError as error:  # it has findings
            printed = str(error)
        assert "de-1" in printed, printed
        assert not _UNCLEAR.search(printed), printed
        assert "\x1b" not in printed, "the liar controls the terminal"


USES = {
    **{each.__name__: each for each in (secret, status, data_set, job, long_job, granted_job, service)},
    "new_service": _change("service_create"),
    "revocation": _change("revoke worker", despite_errors=True),
    "grant_revocation": _change("grant_revoke", despite_errors=True),
}
