"""``attest measure`` for a guest image. tests/guest compares its PCRs with those of a real boot."""

import json

import pytest

from keyquorum.cli import run
from keyquorum_core.errors import MalformedError
from keyquorum_core.offline.measure.direct_boot import load_options
from keyquorum_core.offline.measure.firmware_volumes import packed_volumes
from keyquorum_core.offline.measure.tpm2 import direct_boot_pcrs
from tests.support.machines.firmware import firmware, pe_image
from tests.support.machines.guest import ovmf
from tests.support.vendor import read_reference, reference_json
from tests.support.vendors.genuine import tdx_reference_json

BOOT = {"ovmf": ovmf(b"PEI", b"DXE"), "kernel": pe_image(), "initrd": b"files", "cmdline": "quiet"}
TPM = "tpm --ovmf ovmf --image . --into values --tpm-firmware 2019102300163636 --pcr0 " + "ab" * 32


@pytest.fixture
def measure(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    files = {"ovmf": BOOT["ovmf"], "tee": firmware(), "vmlinuz": pe_image(), "initrd": b"files", "cmdline": b"quiet\n"}
    for name, data in files.items():
        (tmp_path / name).write_bytes(data)

    def call(arguments, status=0):
        assert run(["attest", "measure", *arguments.split(), "--json"]) == status
        said = capsys.readouterr()
        return said.out + said.err if status else {k: bytes.fromhex(v) for k, v in json.loads(said.out).items()}

    return call


@pytest.mark.parametrize(
    ("change", "pcr"),
    [
        ({"kernel": pe_image(trailing=b"other")}, 4),
        ({"initrd": b"Files"}, 9),
        ({"cmdline": "quiet single"}, 9),
    ],
)
def test_each_file_changes_its_pcr(change, pcr):
    assert [index for index, _ in direct_boot_pcrs(**BOOT | change).items() - direct_boot_pcrs(**BOOT).items()] == [pcr]


def test_the_firmware_decides_where_the_initrd_is_named():
    assert load_options(ovmf(b" initrd=initrd\0"), "a").decode("utf-16-le") == "a initrd=initrd\0"
    assert load_options(ovmf(b"initrd=initrd \0"), "a").decode("utf-16-le") == "initrd=initrd a\0"


@pytest.mark.parametrize("image", [ovmf(b"a")[:-9], ovmf(rest=bytes(4)), ovmf(rest=b"\xff" * 9), ovmf(rest=b"\x04")])
def test_damaged_volumes_are_refused(image):
    with pytest.raises(MalformedError):
        packed_volumes(image)


def test_three_commands_fill_one_file_that_custodians_accept(measure, tmp_path):
    body = reference_json() | {"tdx": tdx_reference_json()}
    del body["sev-snp"]["images"], body["tdx"]["images"]
    (tmp_path / "values").write_text(json.dumps(body))
    for _ in range(2):
        snp = measure("snp --ovmf tee --vcpus 2 --image . --into values")
        tdx = measure(f"tdx --tdvf tee --image . --into values --rtmr0 {'ab' * 48}")
        measure(TPM)
    assert snp == measure("snp --ovmf tee --vcpus 2 --kernel vmlinuz --initrd initrd --cmdline quiet")
    values = read_reference(json.loads((tmp_path / "values").read_text()))
    assert [each.measurement for each in values.section("sev-snp").images] == [snp["measurement"]]
    assert values.section("tdx").images[0].rtmrs == ({b"\xab" * 48}, {tdx["rtmr1"]}, {tdx["rtmr2"]}, {bytes(48)})
    pcrs = {0: b"\xab" * 32} | direct_boot_pcrs(**BOOT)
    assert values.section("tpm2").pcrs == {index: {value: None} for index, value in pcrs.items()}


def test_an_image_gets_only_the_roles_that_it_was_bound_with(measure, tmp_path):
    (tmp_path / "roles").write_text("agent worker\n")
    assert "was bound as" in measure(f"{TPM} --role worker", 2)
    (tmp_path / "roles").write_text("agent\n")
    measure(TPM)
    assert [each["roles"] for each in json.loads((tmp_path / "values").read_text())["tpm2"]["images"]] == [["agent"]]


def test_a_second_image_is_accepted_next_to_the_first(measure, tmp_path):
    first = measure(TPM)["pcr9"]
    (tmp_path / "initrd").write_bytes(b"newer")
    second = measure(TPM)["pcr9"]
    assert sorted(read_reference(json.loads((tmp_path / "values").read_text())).section("tpm2").pcrs[9]) == sorted(
        [first, second]
    )


@pytest.mark.parametrize(
    ("arguments", "status", "words"),
    [
        (f"{TPM} --bank sha384", 1, "other PCRs"),
        (f"{TPM} --bank sha1", 2, "sha256"),
        (f"{TPM} --tpm-firmware 1", 1, "firmware_versions"),
        (f"{TPM} --kernel vmlinuz", 2, "replaces"),
        (f"{TPM} --ovmf tee", 1, "not OVMF"),
        ("tpm --ovmf ovmf", 2, "--image"),
        ("snp --ovmf tee --vcpus 1 --image . --into values", 1, "no valid section"),
        ("tdx --tdvf tee --image . --into values", 2, "--rtmr0"),
    ],
)
def test_a_mistake_leaves_the_file_unchanged(measure, tmp_path, arguments, status, words):
    measure(TPM)
    before = (tmp_path / "values").read_bytes()
    assert words in measure(arguments, status)
    assert (tmp_path / "values").read_bytes() == before
