"""Images as container tools write them, and the driver's hook for an image's newer libcuda."""

import gzip
import io
import json
import random
import subprocess
import sys

import pytest

from keyquorum.jobs.folders.attachments.file import FolderFile
from keyquorum.jobs.folders.attachments.gzip_index import GzipIndex
from keyquorum.jobs.folders.attachments.image import read_image
from keyquorum.jobs.folders.folder import check_bundle
from keyquorum.jobs.folders.stamps import stamp_of
from keyquorum_core.errors import KeyquorumError
from keyquorum_gpu_worker.jobs.environment import unpack_layers
from keyquorum_gpu_worker.jobs.environment.driver import LIBRARIES, parse_driver
from tests.support.software import digest, docker_archive, image_config, oci_layout, tar, write

zstd = pytest.importorskip("compression.zstd" if sys.version_info >= (3, 14) else "backports.zstd")
SKIPPABLE = bytes.fromhex("502a4d18 02000000 abcd")


def test_zstd_layers_are_unpacked_also_with_several_and_skippable_frames(tmp_path):
    layers = [tar({"a": b"first"}), tar({"b": b"second"})]
    stored = [
        zstd.compress(layers[0]),
        SKIPPABLE + zstd.compress(layers[1][:700]) + zstd.compress(layers[1][700:]) + SKIPPABLE,
    ]
    write(tmp_path, {"image.tar.gz": gzip.compress(docker_archive(stored, image_config(layers)))})
    for file in read_image(tmp_path / "image.tar.gz", "x86_64").files:
        with file.open() as opened:
            write(tmp_path / "parts", {file.name.rpartition("/")[2]: opened.read()})
    command = [sys.executable, "-I", unpack_layers.__file__, tmp_path / "parts", *map(digest, layers)]
    subprocess.run(command, cwd=tmp_path, check=True)
    assert [(tmp_path / name).read_text() for name in "ab"] == ["first", "second"]


@pytest.mark.parametrize("mark", ["io.containerd.manifest.subject", "vnd.docker.reference.digest"])
def test_attestations_beside_an_image_are_skipped(tmp_path, mark):
    files = oci_layout([b"layer"], ["amd64"])
    config = json.dumps({"os": "unknown"}).encode()
    statement = json.dumps({"config": {"digest": digest(config)}, "layers": []}).encode()
    files |= {f"blobs/sha256/{digest(each)[7:]}": each for each in (config, statement)}
    index = json.loads(files["index.json"])
    index["manifests"][0]["annotations"] = {"org.opencontainers.image.ref.name": "latest"}
    index["manifests"].append({"digest": digest(statement), "annotations": {mark: "sha256:00"}})
    image = read_image(write(tmp_path, files | {"index.json": json.dumps(index)}), "x86_64")
    assert image.id == digest(image_config([b"layer"], "amd64"))


def test_an_image_has_a_larger_limit_than_the_folder():
    def parts(prefix, count):
        return [FolderFile(f"{prefix}{number}", 2 << 30, io.BytesIO) for number in range(count)]

    check_bundle(parts("~keyquorum/software/", 64) + parts("own", 4))
    for files in (parts("~keyquorum/software/", 65), parts("own", 5)):
        with pytest.raises(KeyquorumError, match="data set"):
            check_bundle(files)


def test_a_gzip_file_is_read_from_any_position(tmp_path, monkeypatch):
    monkeypatch.setattr("keyquorum.jobs.folders.attachments.gzip_index._FIRST_SPACING", 500)
    chance = random.Random(1)  # noqa: S311
    data = chance.randbytes(200_000) + bytes(200_000)
    stored = gzip.compress(data[:1000]) + gzip.compress(data[1000:])
    index = GzipIndex(write(tmp_path, {"a.gz": stored + bytes(9)}) / "a.gz")
    for start in (len(data) - 5, *chance.sample(range(len(data)), 50), 990):
        with index.open() as file:
            file.seek(start)
            assert file.read(20_000) == data[start : start + 20_000]
    assert 100 < len(index._points) <= 256
    with GzipIndex(write(tmp_path, {"cut.gz": stored[:-20]}) / "cut.gz").open() as file, pytest.raises(EOFError):
        file.read()


@pytest.mark.parametrize(
    ("arguments", "series", "used"),
    [
        (["enable-cuda-compat", "--host-driver-version=570.86.15"], 580, True),
        (["enable-cuda-compat", "--host-driver-version", "999.1"], 1000, True),
        (["enable-cuda-compat", "--host-driver-version=570.86.15"], 570, False),
        (["enable-cuda-compat", "--host-driver-version=570.86.15"], 550, False),
        (["update-ldcache"], 580, False),
    ],
)
def test_only_a_newer_libcuda_of_the_image_comes_first(tmp_path, arguments, series, used):
    edits = {"mounts": [], "hooks": [{"args": ["nvidia-cdi-hook", *arguments]}]}
    driver = parse_driver(json.dumps({"kind": "nvidia.com/gpu", "containerEdits": edits}).encode(), "cdi")
    root = write(tmp_path / "image", {f"usr/local/cuda-13/compat/libcuda.so.{series}.65.06": "", "etc/a": ""})
    (root / "etc/cuda").symlink_to("../usr/local/cuda-13")
    (root / "usr/local/cuda").symlink_to("/etc/cuda")
    assert driver.library_path(root, "/own").split(":") == [*["/usr/local/cuda/compat"] * used, "/own", LIBRARIES]

    other = write(tmp_path / "other", {"usr/local/a": ""})
    (other / "usr/local/cuda").symlink_to(root / "usr/local/cuda-13")  # a folder of the worker's machine
    assert driver.library_path(other, "") == LIBRARIES


def test_an_unchanged_gzip_archive_is_not_decompressed_again(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    opened, real = [], GzipIndex.open
    monkeypatch.setattr(GzipIndex, "open", lambda index: opened.append(index) or real(index))

    def save(seed):
        layers = [tar({"a": bytes([seed]) * (1 << 20)}), tar({"b": b"second"})]
        write(tmp_path, {"image.tar.gz": gzip.compress(docker_archive(layers, image_config(layers)), 0)})
        return layers

    def read():
        opened.clear()
        image = read_image(tmp_path / "image.tar.gz", "x86_64")
        decompressed, contents = bool(opened), []
        for file in image.files:
            with file.open() as content:
                contents.append(content.read())
        assert image.id == digest(contents[0])
        return decompressed, contents[1:]

    layers = save(1)
    if not stamp_of(read_image(tmp_path / "image.tar.gz", "aarch64").files[0]):
        pytest.skip("this file system does not show every change")
    assert [read(), read()] == [(True, layers), (False, layers)]
    layers = save(2)
    assert [read(), read()] == [(True, layers), (False, layers)]
    for note in (tmp_path / "cache/keyquorum/notes").iterdir():
        note.write_bytes(note.read_bytes().replace(b"sha256:", b"sha256:0"))
    assert read() == (True, layers)
