"""While a custodian is offline, no two secrets share a key slot, unless their writer has asked for ``reuse``."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

import keyquorum
from keyquorum.secrets.reserve import levels
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.release.ciphertext import Header
from tests.support.cluster import deciding, operator_of
from tests.support.outside.programs import until
from tests.support.processes.gateway import Gateway, allow, key_service

pytestmark = pytest.mark.slow
RESEARCH = {"classification": "research"}


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    with key_service(tmp_path_factory.mktemp("single-use"), "app") as started:
        yield started


@contextmanager
def one_offline(running):
    custodian = running.cluster.custodians["jp-1"]
    custodian.stop()
    try:
        yield
    finally:
        running.cluster.start([custodian])
    with running.connect() as client:
        probe = client.cipher("app", name="probe", stock=0, **RESEARCH)
        until(lambda: isinstance(probe.encrypt_many([b""])[0], bytes), "the custodian to answer")


def on_new_machine(running, name):
    """A client with the same identity and an empty state folder."""
    profile = running.layout.profile.with_name(f"{name}.toml")
    profile.write_text(running.layout.profile.read_text().replace('state_dir = "state"', f'state_dir = "{name}"'))
    return keyquorum.connect(profile, passphrase=running.layout.owner_passphrase.read_text())


def use_up(cipher):
    made = []
    while isinstance(outcome := cipher.encrypt_many([b"secret"])[0], bytes):
        made.append(outcome)
        assert len(made) < 50
    assert "without jp-1, and the reserve of key slots is used up" in outcome.message
    return made


def left(running, name):
    (level,) = (level for level in levels(running.layout.root / "state") if level.name == name)
    return level.left


def test_no_slot_repeats_among_clients_that_share_or_lose_their_state(running):
    def cipher(client):
        return client.cipher("app", name="shared", stock=6, **RESEARCH)

    with ExitStack() as stack:
        sharing = [stack.enter_context(running.connect()) for _ in range(2)]
        new = [stack.enter_context(on_new_machine(running, f"new-{number}")) for number in range(4)]
        cipher(sharing[0]).prepare()
        with one_offline(running), ThreadPoolExecutor(2) as pool:
            from_reserve = [made for part in pool.map(use_up, map(cipher, sharing)) for made in part]
            assert "0 of 6 for app/shared" in str([finding.text for finding in sharing[0].status().findings])
            spare = [cipher(new[0]).encrypt(b"secret")]
            spare += [made for part in pool.map(use_up, map(cipher, new[1:3])) for made in part]
            assert use_up(cipher(new[3])) == []
        assert (len(from_reserve), len(spare)) == (6, 6)
        assert len({Header.parse(made).slot for made in from_reserve + spare}) == 12
        assert cipher(new[3]).decrypt_many(from_reserve + spare) == [b"secret"] * 12
        cipher(sharing[0]).encrypt(b"this call refills the reserve")
        assert left(running, "shared") == 6


def test_reuse_takes_one_slot_and_a_refused_call_takes_none(running):
    with running.connect() as client:
        reusing = client.cipher("app", name="reused", stock=3, reuse="1h", **RESEARCH)
        single = client.cipher("app", name="reused", stock=3, **RESEARCH)
        reusing.prepare()
        with one_offline(running):
            assert len({Header.parse(reusing.encrypt(b"")).slot for _ in range(5)}) == 1
            single.encrypt(b"")
            others = [running.cluster.custodians[name] for name in ("ch-1", "de-1")]
            for custodian in others:
                custodian.stop()
            try:
                with pytest.raises(KeyquorumError) as refused:
                    single.encrypt(b"")
            finally:
                running.cluster.start(others)
            assert (refused.value.reason, left(running, "reused")) == (Reason.NO_QUORUM, 1)


def test_the_default_reserve_fits_a_policy_that_limits_the_slots_of_a_request(running):
    policy = '@id("few") forbid(principal, action, resource is Job) when { resource.slots > 32 };'
    with running.connect() as client, deciding(running, operator_of(running), policy, *running.cluster.custodians):
        client.cipher("app", name="limited", **RESEARCH).prepare()
    assert left(running, "limited") == 32


def test_a_gateway_whose_slots_are_used_up_stays_ready_and_decrypts(running, tmp_path):
    config = tmp_path / "gateway.toml"
    token = allow(config, "importer", "app")
    with Gateway(running, config) as gateway:
        assert 'keyquorum_gateway_reserve_slots{key="app"} 1000.0' in gateway.probe("/metrics").text
    with one_offline(running):
        shutil.rmtree(running.layout.root / "state")
        with Gateway(running, config) as gateway:
            batch = gateway.data(token, "encrypt/app", batch_input=[{"plaintext": "aGk="}] * 250)["batch_results"]
        shutil.rmtree(running.layout.root / "state")
        with Gateway(running, config) as gateway:
            refused = gateway.call(token, "encrypt/app", plaintext="aGk=")
            assert (refused.status_code, "without jp-1" in refused.text) == (503, True)
            assert gateway.data(token, "decrypt/app", ciphertext=batch[0]["ciphertext"])["plaintext"] == "aGk="
            assert gateway.probe("/readyz").status_code == 200
            assert 'keyquorum_gateway_reserve_slots{key="app"} 0.0' in gateway.probe("/metrics").text
