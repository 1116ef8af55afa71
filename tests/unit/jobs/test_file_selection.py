"""Which files leave the machine. Real Git is the reference for its own rules."""

import json
import os
import random
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from keyquorum.cli import run
from keyquorum.cluster.files.own_keys import ProfileKeys
from keyquorum.data.sealed.sources import Plaintext
from keyquorum.executor.project import Project
from keyquorum.jobs.folders.folder import read_folder
from keyquorum.jobs.folders.selection.select import SelectionRules, including_all, select_files
from keyquorum.services.folder import read_service
from keyquorum_core.errors import MalformedError, RefusedError

with_git = pytest.mark.slow
KEY = ec.generate_private_key(ec.SECP256R1())
PEM = KEY.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
SERVICE = 'name = "s"\nentrypoint = "x"\nclassification = "a"\nregions = "eu"\nmachines = [{{ {} = "{}" }}]\n'


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith(("GIT_", "XDG_", "KEYQUORUM_PROFILE"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("GIT_CONFIG_NOSYSTEM", "1")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    return write(tmp_path / "home", {".gitconfig": "[user]\nname = A\nemail = a@example.org\n"})


@pytest.fixture
def top(tmp_path):
    return tmp_path / "project"


def write(folder, files):
    """``files`` has contents by name, or is a string with the names of empty files."""
    for name, content in (dict.fromkeys(files.split(), "") if isinstance(files, str) else files).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content.encode() if isinstance(content, str) else content)
    return folder


def git(folder, *words):
    command = ["git", *map(str, words)]
    return subprocess.run(command, cwd=folder, check=True, capture_output=True, text=True).stdout


def sent(folder, **rules):
    return {file.name for file in select_files(folder, SelectionRules(**rules)).sent}


def known_to_git(folder):
    names = git(folder, "ls-files", "-z", "--cached", "--others", "--exclude-standard").split("\0")
    return {name for name in names if name and not name.endswith(".gitignore")}


@with_git
def test_ignored_files_stay_at_home_and_tracked_hidden_ones_are_sent(top, caplog):
    write(top, "job.toml main.py data/raw/customers.csv credentials.json curve.zarr/.zarray curve.zarr/0 .env")
    write(top, {".gitignore": "data/\ncredentials.json\n"})
    git(top, "init")
    git(top, "add", ".")
    write(top, ".notes new.py")
    assert [file.name for file in read_folder(top).files] == ["curve.zarr/.zarray", "curve.zarr/0", "main.py", "new.py"]
    assert "left out 3 files and 1 folder: .env, .notes, credentials.json, data/." in caplog.text


@with_git
@pytest.mark.sampled(4)
@pytest.mark.parametrize("seed", range(100))
def test_random_rules_give_the_same_files_as_git(top, home, seed):
    dice = random.Random(seed)  # noqa: S311
    folders, files = ["a", "b", "A", "c d"], ["x.csv", "X.CSV", "y.py", "#z", "!n", "é", "s ", "[q]"]
    parts = [*folders, *files, "*", "**", "*.csv", "?.py", "[a-b]", "[!a]", "[[:upper:]]", r"\#z", r"\!n", r"s\ ", "["]

    def rules():
        paths = ("/".join(dice.choices(parts, k=dice.choice([1, 1, 2, 3]))) for _ in range(4))
        lines = (dice.choice(["", "", "!", "/", "!/"]) + path + dice.choice(["", "", "/", " "]) for path in paths)
        return dice.choice(["", "\ufeff"]) + dice.choice(["\n", "\r\n"]).join(lines)

    git(write(top, "job/main.py"), "init", "--object-format", dice.choice(["sha1", "sha256"]))
    git(top, "config", "index.version", dice.choice("24"))
    git(top, "add", "job/main.py")
    names = ["/".join(["job", *dice.choices(folders, k=dice.randrange(4)), dice.choice(files)]) for _ in range(80)]
    write(top, dict.fromkeys(names, ""))
    git(top, "--literal-pathspecs", "add", *names[:5])
    git(top, "config", "core.ignoreCase", seed % 4 == 3)
    write(top, {f"{folder}.gitignore": rules() for folder in ("", "job/", "job/a/", "job/b/a/")})
    write(top, {".git/info/exclude": rules()})
    write(home, {".config/git/ignore": rules()})
    expected, actual = known_to_git(top / "job"), sent(top / "job")
    if seed % 4 == 3:  # only on this file system can two names differ in nothing but their case
        expected, actual = ({name.lower() for name in names} for names in (expected, actual))
    assert actual == expected


@with_git
def test_worktrees_and_submodules_have_their_own_rules(top, tmp_path, home):
    library = write(tmp_path / "library", {"lib.py": "", ".zattrs": "", ".gitignore": "*.log"})
    write(top, {"main.py": "", ".zgroup": "", ".gitignore": "*.csv"})
    for folder in (library, top):
        git(folder, "init")
        git(folder, "add", ".")
        git(folder, "commit", "-m", "Begin")
    write(top, {".git/info/exclude": "*.mine"})
    write(home, {"work": "[core]\nexcludesFile = ~/list", "list": "*.work"})
    git(top, "config", "--global", "includeIf.gitdir:project/.path", "work")
    git(top, "worktree", "add", tree := tmp_path / "tree")
    write(tree, "a.csv b.mine c.work d.py")
    assert sent(tree) == known_to_git(tree) == {"main.py", ".zgroup", "d.py"}
    git(top, "-c", "protocol.file.allow=always", "submodule", "add", library, "lib")
    write(top / "lib", "run.log table.csv")
    assert sent(top / "lib") == known_to_git(top / "lib") == {"lib.py", ".zattrs", "table.csv"}
    assert sent(top) == {"main.py", ".zgroup", "lib/lib.py", "lib/.zattrs", "lib/table.csv"}


@with_git
def test_a_folder_that_git_ignores_can_be_the_job(top):
    git(write(top, {".gitignore": "build/\n*.csv", "build/.gitignore": "*"}), "init")
    assert sent(write(top / "build/job", "main.py raw.csv")) == {"main.py"}


@with_git
@pytest.mark.parametrize("fault", ["split", "damaged", "lost"])
def test_nothing_is_sent_if_the_repository_cannot_be_read(top, fault):
    git(write(top, "main.py .zarray"), "init")
    git(top, "add", ".")
    if fault == "split":
        git(top, "update-index", "--split-index")
    elif fault == "damaged":
        os.truncate(top / ".git/index", 40)
    else:
        write(top, {"part/.git": "gitdir: ../gone"})
    with pytest.raises(RefusedError, match="rules for the folder cannot be read"):
        sent(top)


def test_outside_a_repository_hidden_and_ignored_files_stay_at_home(top):
    write(top, "main.py .zarray .cache/x __pycache__/x.pyc a/b.txt a/raw.csv")
    assert sent(write(top, {".gitignore": "*.csv"})) == {"main.py", "a/b.txt"}


@pytest.mark.parametrize(
    ("include", "exclude", "more"),
    [
        (["weights/"], [], "weights/a.pt weights/.zarray weights/old/b.pt"),
        (["./weights"], ["old/", ".*"], "weights/a.pt"),
        (["weights/*.pt"], [], "weights/a.pt"),
        (["**/*.pt"], ["venv"], "weights/a.pt weights/old/b.pt"),
        (["weights/.env"], [], "weights/.env"),
        (["weights/"], ["weights/*", "!weights/a.pt"], "weights/a.pt"),
    ],
)
def test_include_overrides_git_and_exclude_overrides_include(top, include, exclude, more):
    write(top, "main.py weights/a.pt weights/.zarray weights/.env weights/old/b.pt venv/weights/c.pt")
    write(top, {".gitignore": "weights/\nvenv/"})
    assert sent(top, include=include, exclude=exclude) == {"main.py", *more.split()}


@pytest.mark.parametrize("rules", [{"include": ["../a"]}, {"include": ["!a"]}, {"exclude": ["["]}, {"exclude": [""]}])
def test_a_pattern_that_cannot_work_is_refused(top, rules):
    with pytest.raises(MalformedError, match="cannot be used"):
        sent(write(top, "main.py"), **rules)


def test_an_ignored_folder_is_not_entered(top):
    write(top, {".gitignore": "venv/\nweights/", "weights/a.pt": "", "venv/.git": "gitdir: nowhere"})
    assert sent(top, include=["weights/"]) == {"weights/a.pt"}


def test_a_link_is_refused_unless_it_stays_at_home(top):
    (write(top, "main.py") / "data").symlink_to("/etc")
    with pytest.raises(RefusedError, match="neither a file nor a folder"):
        sent(top)
    assert sent(write(top, {".gitignore": "data"})) == {"main.py"}


@pytest.mark.parametrize(
    "content",
    [
        PEM,
        KEY.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()),
        KEY.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption()),
        KEY.private_bytes(Encoding.DER, PrivateFormat.TraditionalOpenSSL, NoEncryption()),
        json.dumps({"type": "service_account", "private_key": PEM.decode()}).encode(),
        json.dumps({"kty": "EC", "d": "a" * 43}).encode(),
        b"AGE-SECRET-KEY-1" + b"Q" * 58,
        b'{"ciphertext":"AA==","format":"keyquorum/v1/keywrap"}',
    ],
    ids=["PEM", "OpenSSH", "PKCS8", "SEC1", "service account", "JWK", "age", "key file"],
)
def test_a_private_key_is_refused_unless_include_names_it(top, content):
    write(top, {"keys/[a]": content, "parser.py": 'BEGIN = "-----BEGIN PRIVATE KEY-----"\n'})
    for include in ([], ["keys/"], ["keys/*"]):
        with pytest.raises(RefusedError, match=r"private keys: keys/\[a\](?!,)"):
            sent(top, include=include)
    assert sent(top, include=including_all({"keys/[a]": content})) == {"keys/[a]", "parser.py"}
    assert sent(top, exclude=["keys/"]) == {"parser.py"}


def test_the_profiles_keys_are_never_sent_or_sealed(top):
    write(top, {"main.py": "", "alice-key.pem": PEM, "backup/copy": PEM, "state/jobs/key": ""})
    own = ProfileKeys([top / "alice-key.pem"], top / "state")
    assert sent(top, own_keys=own, include=["alice-key.pem", "backup/copy", "state/"]) == {"main.py"}
    with pytest.raises(RefusedError, match="the secret KEY has a private key of your profile"):
        read_folder(top, contents={"secrets": {"KEY": {"file": top / "backup/copy"}}}, own_keys=own)
    with pytest.raises(RefusedError, match="copy has a private key of your profile"):
        Plaintext(top / "backup", ProfileKeys.with_key_file(top / "alice.key.json"))


def test_a_service_follows_the_same_rule(top):
    settings = SERVICE.format("sev-snp.measurement", "ab" * 48)
    write(top, {"service.toml": f'include = ".zarray"\nexclude = "*.md"\n{settings}', ".gitignore": "*.csv"})
    names = [file.name for file in read_service(write(top, "main.py .zarray raw.csv a.md")).files]
    assert names == [".zarray", "main.py", "~keyquorum/secrets"]


def test_a_service_on_azure_must_name_its_guest(top):
    with pytest.raises(MalformedError, match="names no guest"):
        read_service(write(top, {"service.toml": SERVICE.format("az-snp-vtpm.measurement", "ab" * 48)}))
    named = read_service(write(top, {"service.toml": SERVICE.format("az-snp-vtpm.pcr4", "ab" * 32)}))
    assert named.settings.evidence_types == ("az-snp-vtpm",)


@with_git
def test_modules_follow_the_same_rule_also_through_links(top, monkeypatch):
    write(top, "selected/__init__.py selected/.zarray selected/local.py selected/raw.csv data/customers shared/a.py")
    write(top, {".gitignore": "*.csv\nlocal.py\n/data/"})
    for name in ("data", "shared"):
        (top / "selected" / name).symlink_to(Path("..", name))
    git(top, "init")
    git(top, "add", ".")
    monkeypatch.syspath_prepend(top)
    try:
        package = import_module("selected")
        assert set(Project([package]).files) == {"selected/__init__.py", "selected/.zarray", "selected/shared/a.py"}
        import_module("selected.local")
        with pytest.raises(RefusedError, match=r"you have imported selected/local\.py"):
            Project([package])
        assert "selected/local.py" in Project([package], rules=SelectionRules(include=["selected/local.py"])).files
    finally:
        for name in ("selected", "selected.local"):
            sys.modules.pop(name, None)


@pytest.mark.parametrize("command", ["job submit", "grant request hospital/cohort", "grant digest"])
def test_a_dry_run_lists_both_sets_without_a_cluster(top, capsys, command):
    write(top, {"job.toml": 'exclude = ["*.csv"]', "main.py": "1", "raw.csv": ""})
    assert run([*command.split(), str(top), "--dry-run", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {
        "sent": [{"name": "main.py", "size": 1}],
        "left_out": [
            {"name": "job.toml", "reason": "the job's settings"},
            {"name": "raw.csv", "reason": "`exclude` has `*.csv`"},
        ],
    }
