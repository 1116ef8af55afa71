"""New keys cannot have a withdrawn suite, and no suite protects a secret of a stronger one."""

from types import SimpleNamespace

import pytest

from keyquorum.admin.status.suites import withdrawn_suite_findings
from keyquorum.cluster.files.keyfiles import create_keys
from keyquorum_core.crypto.suite_choice import covering, covers
from keyquorum_core.errors import RefusedError
from keyquorum_custodian.operator.backup_files import new_recipient

XWING = "MLKEM768_X25519"
P384 = "MLKEM1024_P384"
FRODO = "FrodoKEM-976-SHAKE-salted"
MCELIECE = f"{XWING}+Classic-McEliece-460896f"


@pytest.mark.parametrize(
    ("protecting", "protected", "expected"),
    [
        (P384, XWING, True),
        (XWING, P384, False),
        (f"{XWING}+{FRODO}", XWING, True),
        (P384, f"{XWING}+{FRODO}", False),
        (f"{XWING}+{FRODO}", f"{P384}+{FRODO}", False),
        (f"{XWING}+HQC-3-v51", f"{XWING}+{FRODO}", True),
        (f"{P384}+HQC-1-v51", f"{XWING}+{FRODO}", False),
        (MCELIECE, f"{XWING}+{FRODO}", False),
        (MCELIECE, MCELIECE, True),
        (f"{XWING}+{FRODO}", MCELIECE, True),
        (f"{P384}+HQC-5-v51", f"{XWING}+HQC-7", False),
        (P384, "ROT13", False),
    ],
)
def test_each_layer_must_be_as_strong(protecting, protected, expected):
    assert covers(protecting, protected) == expected


def test_the_advised_suite_covers_all_keys():
    assert covering([XWING, P384]) == P384
    assert covering([P384, f"{XWING}+HQC-1-v51", MCELIECE]) == f"{P384}+{FRODO}"


@pytest.mark.parametrize("suite", [MCELIECE, f"{P384}+Classic-McEliece-8192128"])
def test_new_key_files_cannot_use_classic_mceliece(tmp_path, suite):
    for create in (
        lambda: create_keys(tmp_path, "alice", "owner", "pass", suite=suite),
        lambda: new_recipient(tmp_path / "vault", "pass", suite),
    ):
        with pytest.raises(RefusedError, match="cryptanalysis") as caught:
            create()
        assert "FrodoKEM" in caught.value.next_step
    assert not list(tmp_path.iterdir())


def test_the_status_names_what_must_leave_classic_mceliece():
    def epoch(key_id, state, suite):
        return SimpleNamespace(key_id=key_id, state=state, record=SimpleNamespace(suite=suite), verified=True)

    def custodian(name, suite):
        return SimpleNamespace(id=name, hpke=len(suite).to_bytes(2) + suite.encode())

    keys = [epoch("moved", "active", P384), epoch("moved", "retired", MCELIECE), epoch("gone", "destroyed", MCELIECE)]
    custodians = [custodian("ch-1", MCELIECE), custodian("de-1", XWING)]
    findings = list(withdrawn_suite_findings(keys, custodians, {"alice": MCELIECE, "olga": XWING}))
    assert [finding.about for finding in findings] == ["suite of moved", "own key of ch-1", "key file of alice"]
    assert "must migrate" in findings[0].text
