"""The hospital has accepted Eve's name. She keeps her key, and controls the coordinator."""

import asyncio
from dataclasses import replace

import pytest

from keyquorum.cluster.inheritance import require_own
from keyquorum.data.name_resolution import require_meant
from keyquorum.data.storage_methods import StorageMethods
from keyquorum.data.store import Store
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.header import make_header
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from tests.support.rights.sessions import scene, session_of
from tests.support.scenes.transfers import Scene

__all__ = ["scene"]
pytestmark = pytest.mark.slow


@pytest.mark.parametrize("layout", ["file", "job"])
async def test_a_retired_key_cannot_sign_headers_for_the_data_of_its_heir(scene, layout):
    about = replace(scene.header.description, layout=layout)
    forged = make_header(about, bytes(32), scene.to, scene.eve.identity)
    session = session_of(scene, scene.hospital, forged)
    for attempt in (lambda: require_own(session, forged), lambda: Store(session).get(about.name)):
        with pytest.raises(RefusedError) as caught:
            await attempt()
        assert caught.value.reason is Reason.UNKNOWN_OWNER


async def test_inherited_data_does_not_pass_under_the_heirs_own_name(scene):
    with pytest.raises(RefusedError) as caught:
        await Store(session_of(scene, scene.hospital, scene.sealed(scene.eve))).get("cohort")
    assert caught.value.reason is Reason.UNKNOWN_OWNER


async def test_the_heir_gets_inherited_data_under_the_inherited_name(scene):
    sealed = scene.sealed(scene.eve)
    for header in (sealed, sealed.signed_by(scene.hospital.identity)):
        session = session_of(scene, replace(scene.hospital, name="eve"), header)
        assert (await Store(session).get("cohort")).header == header


@pytest.mark.quick
async def test_a_retired_key_cannot_seal_data_under_the_name_of_its_heir(scene):
    forged = scene.sealed(replace(scene.eve, name="hospital"))
    with pytest.raises(RefusedError) as caught:
        await Store(session_of(scene, scene.hospital, forged)).get("cohort")
    assert caught.value.reason is Reason.UNKNOWN_OWNER


@pytest.mark.parametrize("sealer", ["eve", "coordinator"])
async def test_a_removal_by_name_does_not_succeed_with_an_invented_earlier_identity(scene, sealer):
    identity = scene.eve.identity if sealer == "eve" else Identity.generate()
    forged = scene.sealed(replace(scene.hospital, identity=identity))
    methods = StorageMethods(session_of(scene, scene.hospital, forged))
    with pytest.raises(RefusedError) as caught:
        await methods.data_remove("cohort", force=True)
    assert caught.value.reason is Reason.UNKNOWN_OWNER
    assert (await methods.data_remove(forged.digest, force=True)).earlier_identity == identity.public.fingerprint


async def test_a_name_does_not_pass_as_the_digest_of_another_data_set(scene):
    digest = scene.header.digest
    decoy = scene.sealed(scene.eve, name=digest)
    session = session_of(scene, replace(scene.hospital, name="eve"), decoy)
    as_grantee = session_of(scene, scene.hospital, decoy)
    for attempt in (
        lambda: Store(session).get(digest),
        lambda: Store(as_grantee).meant(f"eve/{digest}"),
        lambda: StorageMethods(session).data_remove(digest, force=True),
    ):
        with pytest.raises(RefusedError) as caught:
            await attempt()
        assert caught.value.reason is Reason.DIGEST
    assert (await Store(session).get(decoy.digest)).header == decoy


@pytest.mark.quick
async def test_a_name_does_not_pass_as_the_beginning_of_a_digest(scene):
    """No quorum is asked about a digest, and a member can give its data set any name."""
    short = scene.header.digest[:16]
    store = Store(session_of(scene, scene.hospital, scene.sealed(name=short)))
    with pytest.raises(RefusedError) as caught:
        await store.get(f"sha256:{short}")
    assert caught.value.reason is Reason.DIGEST
    store = Store(session_of(scene, scene.hospital, scene.header))
    assert (await store.get(f"sha256:{scene.header.digest}")).header == scene.header


def test_a_removal_by_name_ends_the_grants_whichever_identity_has_the_name(tmp_path):
    scene = Scene(tmp_path / "cluster")
    try:
        grant = scene.listed()
        scene.transfer()
        assert scene.uses(grant) == "ok"
        methods = StorageMethods(session_of(scene, scene.heir, scene.sealed(scene.heir)))
        asyncio.run(methods.data_remove("cohort", force=True))
        assert scene.uses(grant) is Reason.REVOKED
    finally:
        scene.committee.close()


def test_an_heirs_push_takes_the_name_from_the_inherited_data_set(tmp_path):
    """An honest coordinator would refuse the push. This one takes it, and later sends the inherited data set."""
    scene = Scene(tmp_path / "cluster")
    try:
        grant = scene.listed()
        scene.transfer()
        pushed, lying = scene.sealed(scene.heir), session_of(scene, scene.heir, scene.header)
        asyncio.run(Store(session_of(scene, scene.heir, pushed)).complete(pushed))
        asyncio.run(require_meant(lying, pushed))
        assert scene.uses(grant) is Reason.REVOKED
        for attempt in (lambda: Store(lying).meant("cohort"), lambda: StorageMethods(lying).data_rewrap("cohort")):
            with pytest.raises(KeyquorumError, match="was removed"):
                asyncio.run(attempt())
    finally:
        scene.committee.close()


async def test_a_rewrap_by_name_does_not_move_a_data_set_that_had_the_name_earlier(scene):
    """The owner would believe that its data has left a stolen epoch, and the removed data would outlast an erasure."""
    earlier, present = scene.sealed(name="notes"), scene.sealed(name="notes", classification="public")
    await Store(session_of(scene, scene.hospital, earlier)).complete(earlier)
    with pytest.raises(RefusedError, match="shows no key"):  # the name is entered, and only the registration fails
        await Store(session_of(scene, scene.hospital, present)).complete(present)
    with pytest.raises(RefusedError) as caught:
        await StorageMethods(session_of(scene, scene.hospital, earlier)).data_rewrap("notes")
    assert caught.value.reason is Reason.DIGEST
