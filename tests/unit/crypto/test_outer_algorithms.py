"""A nested suite means the same algorithm on every machine, whichever release of liboqs it has."""

from __future__ import annotations

import itertools
import os
import re
import subprocess
import sys
from ctypes.util import find_library
from dataclasses import astuple
from pathlib import Path

import _cffi_backend
import pytest

from keyquorum_core.crypto.hpke import RecipientKey, check_public, check_suite, seal
from keyquorum_core.crypto.outer_algorithms import ALGORITHMS
from keyquorum_core.crypto.outer_kem import OuterKEMs
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from tests.support.fakes.fake_liboqs import RELEASE_0_15, RELEASE_0_16, RELEASE_0_17, SALTED, UNSALTED, FakeLibOQS

INFO = b"\x11" * 32
FRODO = "MLKEM768_X25519+FrodoKEM-976-SHAKE"
EPHEMERAL_FRODO = "MLKEM768_X25519+eFrodoKEM-976-SHAKE"
SALTED_FRODO = f"{FRODO}-salted"
RELEASES = {"0.15": RELEASE_0_15, "0.16": RELEASE_0_16, "0.17": RELEASE_0_17}


def machine(release: str) -> FakeLibOQS:
    return FakeLibOQS(RELEASES[release])


def earlier_keyquorum(release: str) -> OuterKEMs:
    """Release 0.4 used whichever algorithm the installed liboqs called FrodoKEM."""
    kem = machine(release).kems("FrodoKEM-976-SHAKE" if release == "0.15" else "FrodoKEM-976-SHAKE-salted")
    return lambda name: kem


@pytest.mark.parametrize("suite", [FRODO, EPHEMERAL_FRODO])
@pytest.mark.parametrize(("sending", "receiving"), list(itertools.product(RELEASES, repeat=2)))
def test_machines_with_any_two_releases_use_the_same_algorithm(suite: str, sending: str, receiving: str) -> None:
    sender = machine(sending)
    key = RecipientKey.generate(suite, kems=machine(receiving).kems)
    assert key.open(seal(key.public, b"secret", INFO, kems=sender.kems), INFO) == b"secret"
    assert sender.encapsulated == [UNSALTED.algorithm]


def test_the_salted_variant_has_its_own_name() -> None:
    library = machine("0.16")
    key = RecipientKey.generate(SALTED_FRODO, kems=library.kems)
    assert key.open(seal(key.public, b"secret", INFO, kems=library.kems), INFO) == b"secret"
    assert library.encapsulated == [SALTED.algorithm]


@pytest.mark.parametrize(("then", "now"), [("0.15", "0.15"), ("0.15", "0.16"), ("0.16", "0.16")])
def test_data_of_an_earlier_release_decrypts_with_either_meaning_of_the_name(then: str, now: str) -> None:
    old_key = RecipientKey.generate(FRODO, kems=earlier_keyquorum(then))
    sealed = seal(old_key.public, b"secret", INFO, kems=earlier_keyquorum(then))
    key = RecipientKey.from_seed_bytes(old_key.to_seed_bytes(), kems=machine(now).kems)
    assert key.open(sealed, INFO) == b"secret"
    for changed in (sealed[:-1], sealed[:15780], sealed[:100] + bytes([sealed[100] ^ 1]) + sealed[101:]):
        with pytest.raises(RefusedError) as caught:
            key.open(changed, INFO)
        assert caught.value.reason is Reason.UNSEAL


def test_a_salted_blob_of_an_earlier_release_names_the_library_that_it_needs() -> None:
    key = RecipientKey.generate(FRODO, kems=machine("0.15").kems)
    with pytest.raises(RefusedError, match=r"Install liboqs 0\.16 or later") as caught:
        key.open(seal(key.public, b"secret", INFO, kems=earlier_keyquorum("0.16")), INFO)
    assert caught.value.reason is Reason.UNSEAL


@pytest.mark.parametrize(("suite", "other_variant"), [(EPHEMERAL_FRODO, "0.16"), (SALTED_FRODO, "0.15")])
def test_the_new_names_decrypt_only_their_own_variant(suite: str, other_variant: str) -> None:
    key = RecipientKey.generate(suite, kems=machine("0.16").kems)
    sealed = seal(key.public, b"secret", INFO, kems=earlier_keyquorum(other_variant))
    with pytest.raises(RefusedError, match="cannot decrypt"):
        key.open(sealed, INFO)


@pytest.mark.parametrize(
    ("suite", "receiving", "mechanisms", "advice"),
    [
        (SALTED_FRODO, "0.16", RELEASE_0_15, "0.16 or later"),
        (FRODO, "0.15", {"FrodoKEM-976-SHAKE": SALTED}, "0.10 or later"),  # 0.16, built without eFrodoKEM
        ("MLKEM768_X25519+HQC-128", "0.15", RELEASE_0_16, "0.10 to 0.15"),
        ("MLKEM768_X25519+HQC-1", "0.16", RELEASE_0_15, "0.16 only"),
        ("MLKEM768_X25519+HQC-1", "0.16", RELEASE_0_17, "give a new key +HQC-1-v51"),
        ("MLKEM768_X25519+HQC-1-v51", "0.17", RELEASE_0_16, "0.17 or later"),
    ],
)
def test_a_machine_without_the_algorithm_refuses_before_it_encrypts(suite, receiving, mechanisms, advice) -> None:
    key = RecipientKey.generate(suite, kems=machine(receiving).kems)
    library = FakeLibOQS(mechanisms)
    for act in (
        lambda: check_suite(suite, kems=library.kems),
        lambda: RecipientKey.generate(suite, kems=library.kems),
        lambda: RecipientKey.from_seed_bytes(key.to_seed_bytes(), kems=library.kems),
        lambda: check_public(key.public, kems=library.kems),
        lambda: seal(key.public, b"secret", INFO, kems=library.kems),
    ):
        with pytest.raises(UnavailableError, match="does not provide the algorithm") as caught:
            act()
        assert caught.value.reason is Reason.UNSUPPORTED
        assert advice in caught.value.next_step
    assert library.encapsulated == []


@pytest.mark.parametrize("outer", ["HQC-1-v51", "Classic-McEliece-348864f"])
def test_a_stored_key_decrypts_with_liboqs_0_17(outer: str) -> None:
    kems = machine("0.17").kems
    stored = RecipientKey.generate(f"MLKEM768_X25519+{outer}", kems=kems).to_seed_bytes()
    key = RecipientKey.from_seed_bytes(stored, kems=kems)
    assert key.open(seal(key.public, b"secret", INFO, kems=kems), INFO) == b"secret"


@pytest.mark.slow
@pytest.mark.skipif(bool(find_library("oqs")), reason="the liboqs C library is installed")
@pytest.mark.parametrize(
    ("folder", "variable", "is_found"),
    [("_oqs/lib", False, True), ("prefix/lib64", True, True), ("_oqs/lib", True, False)],
)
def test_liboqs_python_is_imported_only_if_it_will_find_the_library(tmp_path, folder, variable, is_found) -> None:
    """The real module would download the library otherwise. Here, any shared library stands in for it."""
    (tmp_path / "oqs.py").write_text("print('imported')")
    (tmp_path / folder).mkdir(parents=True)
    (tmp_path / folder / "liboqs.so").symlink_to(_cffi_backend.__file__)
    environment = os.environ | {"HOME": str(tmp_path), "PYTHONPATH": str(tmp_path)}
    environment.pop("OQS_INSTALL_PATH", None)
    environment |= {"OQS_INSTALL_PATH": str(tmp_path / "prefix")} if variable else {}
    code = f"from keyquorum_core.crypto.hpke import suite_available; suite_available({FRODO!r})"
    assert ("imported" in subprocess.check_output([sys.executable, "-c", code], env=environment, text=True)) == is_found


def test_a_mechanism_that_the_specification_does_not_list_is_refused() -> None:
    with pytest.raises(RefusedError, match="not accepted"):
        check_suite("MLKEM768_X25519+HQC-7", kems=FakeLibOQS({"HQC-7": RELEASE_0_16["HQC-1"]}).kems)


def test_the_specification_lists_each_algorithm_with_its_sizes() -> None:
    page = (Path(__file__).parents[3] / "docs/spec/sealing.md").read_text()
    listed = {}
    for names, releases, sizes in re.findall(r"^\| (`.*`) \| (0\.\d+ [^|]*) \| ([\d |]+) \|$", page, re.MULTILINE):
        for name, generator in itertools.product(re.findall("`(.*?)`", names), ("-AES", "-SHAKE")):
            listed[name.replace("-G", generator)] = (releases, tuple(map(int, sizes.split("|"))))
    assert listed == {name: (kem.releases, (kem.level, *astuple(kem.sizes))) for name, kem in ALGORITHMS.items()}
