"""job.toml, and the packages, images and secrets that the client attaches because of it."""

import base64
import gzip
import hashlib
import inspect
import os
import shutil
import threading
from contextlib import suppress
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from string import Template

import pytest

import keyquorum
from keyquorum.jobs.folders import settings as members
from keyquorum.jobs.folders.attachments.packages import wheels_for
from keyquorum.jobs.folders.attachments.pinned_file import PinnedFile
from keyquorum.jobs.folders.attachments.pip_sources import PipSources
from keyquorum.jobs.folders.attachments.target import Target
from keyquorum.jobs.folders.folder import read_folder
from keyquorum_core.encoding.setting_fields import declared
from keyquorum_core.errors import KeyquorumError
from tests.support.software import digest, docker_archive, image_config, oci_layout, tar, wheel, write


@pytest.fixture
def folder(tmp_path):
    return write(tmp_path / "job", {"main.py": ""})


@pytest.fixture
def index(tmp_path, monkeypatch):
    """A folder of wheels instead of a package index."""
    place = tmp_path / "index"
    wheel(place, "solver", {}, requires=["grid", "old_python_only; python_version == '3.12'"])
    wheel(place, "grid", {})
    wheel(place, "old_python_only", {})
    variables = {"XDG_CACHE_HOME": tmp_path / "cache", "PIP_NO_INDEX": 1, "PIP_FIND_LINKS": place}
    for name, value in {**variables, "UV_OFFLINE": 1}.items():
        monkeypatch.setenv(name, str(value))
    return place


def packages(folder):
    return [file.name.split("/")[2] for file in read_folder(folder).files if file.name.startswith("~keyquorum/")]


def files_with(content, folder):
    for path in folder.rglob("*"):
        with suppress(FileNotFoundError, IsADirectoryError):  # pip and uv remove their temporary files
            if content in path.read_bytes():
                yield path


def test_submit_has_an_argument_for_each_member():
    settings = (*declared(members.JobSettings), *declared(members.JobOptions))
    keys = {setting.key for setting in settings if not setting.kind.is_inline}
    assert keys <= set(inspect.signature(keyquorum.Client.submit).parameters)


def test_arguments_amend_the_file_and_their_paths_start_at_the_present_folder(folder, monkeypatch):
    text = '[data]\nold = "/data/a"\nkept = "/data/b"\n[secrets]\nKEY = { file = "old.key" }\n'
    write(folder, {"job.toml": text + '[egress]\nallow = "old.example.com:443"', "old.key": "replaced"})
    monkeypatch.chdir(write(folder.parent, {"new.key": "hunter2"}))
    given = {"data": {"new": "/data/a"}, "secrets": {"KEY": {"file": "new.key"}}, "egress": "A.example.com:443"}
    found = read_folder(folder, contents={**given, "stream": True, "image": None})
    assert found.settings.data == {"kept": "/data/b", "new": "/data/a"}
    assert found.settings.secrets == {"KEY": folder.parent / "new.key"}
    assert (found.settings.options.egress, found.settings.options.stream) == (("a.example.com:443",), True)
    assert [file.name for file in found.files] == ["main.py", "~keyquorum/secrets"]
    assert read_folder(folder, contents={"egress": []}).settings.options.egress == ()


@pytest.mark.parametrize(
    "given",
    [{"secrets": {"TOKEN": "hunter2"}}, {"secrets": "hunter2"}, {"data": ["a"]}, {"egress": 5}, {"python": 3.1}],
)
def test_a_bad_argument_is_named_without_a_secret(folder, given):
    with pytest.raises(keyquorum.MalformedError, match=f"submit.*{next(iter(given))}") as caught:
        read_folder(folder, contents=given)
    assert "hunter2" not in str(caught.value)


def test_ordinary_spellings_are_taken(folder):
    text = '\ufeffentrypoint = "python \'my job.py\'"\nregions = "eu"\nevidence = "SEV-SNP"\n[resources]\ncpus = 2.0'
    found = read_folder(write(folder, {"Job.toml": text}))
    settings = found.settings
    assert (settings.entrypoint, settings.regions) == (("python", "my job.py"), ("eu",))
    assert (settings.evidence_types, settings.resources.cpus) == (("sev-snp",), 2)
    assert ([file.name for file in found.files], settings.options.needs) == (["main.py"], set())


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ('region = "eu"', "classification.*entrypoint.*Did you mean 'regions'"),
        ("[resources]\nmemory_gb = 4", "cpus, .*gpus, memory_mib"),
        ('[resources]\nmemory_mib = "4GiB"', "whole number"),
        ("python = 3.10", "quotation marks"),
        ('[env]\nKEYQUORUM_OUTPUT = "/"', "do not begin with"),
        ('[secrets]\nTOKEN = "hunter2"', "env ="),
        ('[secrets]\nTOKEN = { env = "hunter2" }', "TOKEN is missing"),
        ('[egress]\nallow = ["https://api.example.com"]', "names with a port"),
        ('[egress]\nhosts = ["api.example.com:443"]', "only allow"),
        ('image = "python:3.12"', "docker save"),
        ('image = "main.py"', "cannot be read"),
        ('image = "x"\npackages = "y"', "both"),
        ('packages = "pyproject.toml"', "pyproject.toml.*Correct `packages`"),
        ('extras = ["gpu"]', "need a project"),
        pytest.param(f'packages = "{"x" * 256}"', "packages are missing", id="packages with too long a name"),
        pytest.param(f'image = "{"x" * 256}"', "docker save", id="image with too long a name"),
    ],
)
def test_mistakes_are_named_with_what_is_valid(folder, text, words):
    with pytest.raises(KeyquorumError, match=f"(?s){words}") as caught:
        read_folder(write(folder, {"job.toml": text}))
    assert "hunter2" not in str(caught.value)


def test_a_misnamed_settings_file_is_pointed_out(folder):
    with pytest.raises(KeyquorumError, match=r"job\.toml\.txt is not read"):
        read_folder(write(folder, {"job.toml.txt": ""})).settings.overridden()


def test_a_missing_setting_comes_with_a_line_to_add(folder):
    settings = read_folder(write(folder, {"job.toml": 'entrypoint = ["true"]\nclassification = "research"'})).settings
    with pytest.raises(KeyquorumError, match="has no regions") as caught:
        settings.overridden()
    assert '`regions = ["eu"]`' in caught.value.next_step


def test_a_secret_cannot_be_guessed_from_its_digest(folder):
    write(folder, {"pin": "1234", "job.toml": '[secrets]\nPIN = { file = "pin" }'})
    assert read_folder(folder).subjects() != read_folder(folder).subjects()


@pytest.mark.slow
def test_requirements_are_resolved_once_until_an_included_file_changes(folder, index):
    write(folder, {"requirements.txt": "-r base.txt", "base.txt": "solver"})
    assert packages(folder) == ["grid-1.0", "solver-1.0"]
    shutil.rmtree(index)
    assert packages(folder) == ["grid-1.0", "solver-1.0"]
    ran = folder.parent / "ran"
    write(index, {"script-1.0.tar.gz": gzip.compress(tar({"script-1.0/setup.py": f"open('{ran}', 'w')".encode()}))})
    with pytest.raises(KeyquorumError, match=r"(?s)script.*pip wheel"):
        packages(write(folder, {"base.txt": "script"}))
    assert not ran.exists()
    assert packages(write(folder, {"job.toml": "packages = false"})) == []


@pytest.mark.slow
def test_progress_names_each_package_that_is_resolved_and_fetched(folder, index):
    reports = []
    wheels_for(write(folder, {"requirements.txt": "solver"}) / "requirements.txt", Target(), progress=reports.append)
    assert (reports[0].stage, reports[0].part) == ("packages", "resolving")
    assert [each.detail.split("-")[0] for each in reports if each.part == "downloading"] == ["solver", "grid"]


@pytest.mark.slow
def test_markers_are_those_of_the_workers_python(folder, index):
    write(folder, {"requirements.txt": "solver", "job.toml": 'python = "3.12"'})
    assert "old_python_only-1.0" in packages(folder)
    assert "python-3.12" in read_folder(folder).settings.options.needs


@pytest.mark.slow
@pytest.mark.parametrize("named_by", ["pip", "uv", "uv.toml", "the requirements", "a variable in them"])
def test_another_python_uses_the_owners_index_with_its_password(folder, tmp_path, monkeypatch, named_by):
    wheel(tmp_path / "private/in-house", "in_house", {})
    stored = set()

    class Index(SimpleHTTPRequestHandler):
        def send_head(self):
            stored.update(files_with(b"Fcret", tmp_path / "cache"))
            if self.headers["Authorization"] == "Basic " + base64.b64encode(b"alice:se/cret").decode():
                return super().send_head()
            return self.send_error(401)

    with ThreadingHTTPServer(("127.0.0.1", 0), partial(Index, directory=tmp_path / "private")) as server:
        threading.Thread(target=server.serve_forever).start()
        url = f"http://alice:se%2Fcret@127.0.0.1:{server.server_port}/"
        first_line = {
            "the requirements": f"--index-url {url}",
            "a variable in them": f"--index-url {url.replace('se%2Fcret', '${INDEX_TOKEN}')}",
        }.get(named_by, "")
        monkeypatch.setenv("INDEX_TOKEN", "se%2Fcret")
        for name in [name for name in os.environ if name.startswith(("PIP_", "UV_"))]:
            monkeypatch.delenv(name)
        monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
        monkeypatch.setenv("PIP_QUIET", "1")
        monkeypatch.setenv("PIP_LOG", str(tmp_path / "pip.log"))
        monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path / "missing"))
        if named_by == "uv":
            monkeypatch.setenv("UV_INDEX_URL", url)
        if named_by == "uv.toml":
            write(folder, {"uv.toml": f'index-url = "{url}"'})
        monkeypatch.setenv("PIP_INDEX_URL", url if named_by == "pip" else f"{url}empty/")
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
        write(folder, {"requirements.txt": f"{first_line}\nin-house", "job.toml": 'python = "3.12"'})
        try:
            assert packages(folder) == ["in_house-1.0"]
        finally:
            server.shutdown()
    assert not stored | set(files_with(b"Fcret", tmp_path / "cache"))
    assert "cret" not in (tmp_path / "pip.log").read_text()


@pytest.mark.parametrize("login", ["hunter2", "alice:hunter2", "alice@example.com:hunter2", "alice:hunter2/a+b=="])
def test_the_pinned_file_has_a_variable_in_place_of_a_login(tmp_path, login):
    pinned = PinnedFile(tmp_path / "pinned.txt")
    requirements = f"--index-url https://{login}@index.example/\ngrid @ file:///a@b/grid.whl\n"
    pinned.write(requirements)
    assert "hunter2" not in pinned.path.read_text()
    assert Template(pinned.path.read_text()).substitute(pinned.environment) == requirements


@pytest.mark.slow
def test_an_error_omits_a_password_that_contains_a_slash(folder, index, monkeypatch):
    monkeypatch.delenv("PIP_NO_INDEX")
    write(folder, {"requirements.txt": "--index-url http://localhost:hunter2/a@localhost/\ngrid"})
    with pytest.raises(KeyquorumError, match="Port could not") as refusal:
        packages(folder)
    assert "hunter2" not in str(refusal.value)


def test_uv_gets_the_proxy_and_the_folders_that_pip_would_use(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(write(tmp_path / "home", {"wheels/a": ""})))
    job = write(tmp_path / "job", {"local/a": ""})
    settings = {"find-links": "~/wheels\nlocal\nmissing", "cert": "~/ca.pem", "proxy": "http://proxy.example:3128"}
    sources = PipSources.parse("".join(f"global.{name}={value!r}\n" for name, value in settings.items()))
    environment = sources.uv_environment({"UV_FIND_LINKS": "", "HTTP_PROXY": "http://own.example"}, job)
    assert environment["UV_FIND_LINKS"] == f"{tmp_path}/home/wheels,local"
    assert environment["SSL_CERT_FILE"] == f"{tmp_path}/home/ca.pem"
    assert environment["HTTPS_PROXY"] == "http://proxy.example:3128"
    assert environment["HTTP_PROXY"] == "http://own.example"


PYLOCK = 'lock-version = "1.0"\n[[packages]]\nname = "grid"\nversion = "1.0"\nwheels = [{ hashes = { sha256 = "%s" } }]'
POETRY = (
    '[[package]]\nname = "grid"\nversion = "1.0"\ngroups = ["main"]\nfiles = [{ hash = "sha256:%s" }]\n'
    '[[package]]\nname = "pytest"\nversion = "9"\ngroups = ["dev"]'
)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("name", "text", "more"), [("pylock.toml", PYLOCK, ""), ("poetry.lock", POETRY, 'python = "3.12"')]
)
def test_a_lock_file_pins_versions_and_hashes(folder, index, name, text, more):
    wheel(index, "grid", {}, version="2.0")
    right = hashlib.sha256(next(index.glob("grid-1.0*")).read_bytes()).hexdigest()
    assert packages(write(folder, {name: text % right, "job.toml": more})) == ["grid-1.0"]
    with pytest.raises(KeyquorumError, match=right):
        packages(write(folder, {name: text % ("0" * 64)}))


def test_all_forms_of_an_image_have_the_same_id(folder):
    layers = [tar({"a": b"1"})]
    config, layout = image_config(layers, "arm64"), oci_layout(layers, ["amd64", "arm64"])
    saved = docker_archive(layers, config)
    write(folder.parent / "layout", layout)
    write(folder.parent, {"oci.tar": tar(layout), "saved.tar": saved, "saved.tgz": gzip.compress(saved)})
    for name in ("layout", "oci.tar", "saved.tar", "saved.tgz"):
        found = read_folder(write(folder, {"job.toml": f'image = "../{name}"\narchitecture = "arm64"'}))
        assert (found.settings.options.image, found.settings.options.needs) == (digest(config), {"image", "aarch64"})
        with found.files[-1].open() as layer:
            assert (layer.read() if "saved" in name else gzip.decompress(layer.read())) == layers[0]


def test_a_decimal_number_under_env_arrives_as_it_is_written(folder):
    write(folder, {"job.toml": "[env]\nRATE = 3.10\nSTEP = 1E-3\nLARGE = 1_000.50\nCOUNT = 8\nFAST = true"})
    expected = {"RATE": "3.10", "STEP": "1E-3", "LARGE": "1000.50", "COUNT": "8", "FAST": "true"}
    assert dict(members.read_settings(folder).options.env) == expected
