"""The shipped units under systemd as process 1, installed as docs/guides/setup/deployment.md says."""

import json
import shutil
import subprocess
import tarfile
from pathlib import Path

import pytest

from tests.platform.machine import booted, prepared, require_isolation, run
from tests.platform.people import CUSTODIANS, PASSPHRASE, People, words_in
from tests.support.outside.deployment import DEPLOY
from tests.support.outside.programs import until

pytestmark = pytest.mark.timeout(1200)
_BOOT = """
mount --make-rprivate /; mount --bind root root; cd root
mount -t proc proc proc; mount --bind proc/sys proc/sys; mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sysfs sys; mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs dev; mount -t tmpfs -o mode=755 tmpfs run
for each in null zero full random urandom tty; do cp -a /dev/$each dev/; done
mkdir dev/pts dev/shm; mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts; ln -s pts/ptmx dev/ptmx
mount -t tmpfs tmpfs dev/shm
mkdir -p .old; pivot_root . .old; hash -r; touch "/.old$READY"; umount -l /.old; mount --make-rshared /
exec env -i container=other /lib/systemd/systemd
"""
# These would reach for the network, or change the kernel of the real machine.
_MASKED = (
    *(f"systemd-{each}.service" for each in ("timesyncd", "networkd", "resolved", "logind", "sysctl", "binfmt")),
    *("systemd-modules-load.service", "systemd-random-seed.service", "systemd-pstore.service", "modprobe@.service"),
    *("proc-sys-fs-binfmt_misc.automount", "getty.target", "console-getty.service", "timers.target"),
)
UNITS = {"main": "coordinator", "ch-1": "custodian", "de-1": "custodian-2", "is-1": "custodian-3", "gpu": "worker"}
PIN = "123456789012"


class Host:
    def __init__(self, pid, root):
        self.root = root
        self._enter = "nsenter", f"--target={pid}", "--all", "--root", "--wd"

    def run(self, *command, **options):
        return run(*self._enter, *command, **options)

    def role(self, name, *arguments):
        role = UNITS[name].partition("-")[0]
        folder = f"--dir=/var/lib/keyquorum-{UNITS[name]}/data"
        return "runuser", "-u", f"keyquorum-{role}", "--", f"/opt/keyquorum/bin/keyquorum-{role}", *arguments, folder

    def systemctl(self, verb, name, *more, check=True):
        return self.run("systemctl", verb, f"keyquorum-{UNITS[name]}", *more, check=check)

    def show(self, name, what):
        return self.systemctl("show", name, "--value", "-p", what).stdout.strip()

    def journal(self, name):
        return self.run("journalctl", "-u", f"keyquorum-{UNITS[name]}", "-o", "cat").stdout

    def credential(self, secret, unit):
        target = f"/etc/keyquorum/{'passphrase' if unit == 'custodian' else unit}.cred"
        self.run("systemd-creds", "encrypt", "--name=passphrase", "-", target, stdin=secret)


def _install(root):
    root.mkdir()
    run("tar", "-xf", prepared("systemd.tar"), "-C", root)
    for role in ("coordinator", "custodian", "worker"):  # the layers above the base have the role in /opt/keyquorum
        with tarfile.open(prepared(f"keyquorum-{role}.tar")) as image:

            def blob(descriptor, image=image):
                return image.extractfile("blobs/" + descriptor["digest"].replace(":", "/"))

            manifest = json.load(blob(json.load(image.extractfile("index.json"))["manifests"][0]))
            for layer in manifest["layers"][1:]:
                unpack = "tar", "-xzf", "-", "-C", root, "opt/keyquorum"
                subprocess.run(unpack, input=blob(layer).read(), check=True)
    units = root / "etc/systemd/system"
    for name in _MASKED:
        (units / name).unlink(missing_ok=True)
        (units / name).symlink_to("/dev/null")
    for unit in UNITS.values():
        text = (DEPLOY / f"systemd/keyquorum-{unit.partition('-')[0]}.service").read_text()
        if "-" in unit:  # more custodians on this one machine
            for setting in ("/var/lib/keyquorum-", "StateDirectory=keyquorum-"):
                text = text.replace(f"{setting}custodian", setting + unit)
            text = text.replace("passphrase.cred", f"{unit}.cred")
        (units / f"keyquorum-{unit}.service").write_text(text)
    for folder in ("sysusers.d", "keyquorum"):
        (root / "etc" / folder).mkdir(exist_ok=True)
    shutil.copy(DEPLOY / "systemd/sysusers.conf", root / "etc/sysusers.d/keyquorum.conf")
    (root / "etc/machine-id").write_text("1" * 32 + "\n")
    (root / "etc/passphrase").write_text(PASSPHRASE)
    (root / "etc/pin").write_text(PIN)


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    require_isolation()
    folder = tmp_path_factory.mktemp("systemd")
    _install(folder / "root")
    with booted(_BOOT, folder) as pid:
        until(lambda: Path(f"/proc/{pid}/comm").read_text() == "systemd\n", "systemd")
        found = Host(pid, folder / "root")
        until(lambda: found.run("systemctl", "is-active", "multi-user.target", check=False).returncode == 0, "the boot")
        found.run("systemd-sysusers")
        for unit in UNITS.values():
            found.run("install", "-dm700", "-o", f"keyquorum-{unit.partition('-')[0]}", f"/var/lib/keyquorum-{unit}")
        yield found


@pytest.fixture(scope="module")
def people(host, tmp_path_factory):
    host.run(*host.role("main", "start", "--cluster=demo", "--address=127.0.0.1:7443", "--no-start"))
    host.systemctl("start", "main")  # it is ready when the board is
    invitation = json.loads(host.run(*host.role("main", "link", "--json")).stdout)
    found = People(tmp_path_factory.mktemp("people"), invitation)
    host.run(*host.role("main", "trust", found.words))
    options = {"gpu": ("--name=gpu", "--evidence=development")}
    for port, name in enumerate(CUSTODIANS, 7451):
        place = f"--id={name}", f"--jurisdiction={name[:2].upper()}", f"--address=127.0.0.1:{port}"
        options[name] = *place, "--accept=automatic", "--passphrase-file=/etc/passphrase"
        host.credential(PASSPHRASE, UNITS[name])
    joins = {name: host.role(name, "join", found.link, *each, "--no-start") for name, each in options.items()}
    words = {name: words_in(host.run(*join, check=False).stderr) for name, join in joins.items()}
    found.apply({name: words[name] for name in CUSTODIANS}, {"gpu": words["gpu"]})
    for name, join in joins.items():
        host.run(*join, "--words", found.words)
        assert not host.systemctl("start", name, check=False).returncode, host.journal(name)
    found.create_key()
    return found


def test_a_job_with_a_sealed_data_set_a_process_pool_and_a_socket(people):
    people.check_a_sealed_data_set()


def test_the_example_with_its_packages(people):
    people.check_the_example()


def test_a_job_with_an_image(people):
    people.check_an_image()


@pytest.mark.parametrize(
    ("name", "setting", "serving"),
    [
        ("main", "shutdown_grace = 7", "serving"),
        ("ch-1", "shutdown_grace = 7", "serving"),
        ("gpu", "cache_mib = 7", "taking"),
    ],
)
def test_a_reload_takes_a_good_file_and_survives_a_bad_one(host, people, name, setting, serving):
    path = host.root / f"var/lib/keyquorum-{UNITS[name]}/data/{UNITS[name]}.toml"
    lines = [each for each in path.read_text().splitlines() if not each.startswith(setting.split()[0])]
    process = host.show(name, "MainPID")
    path.write_text("\n".join(["unknown = 1", *lines]))
    host.systemctl("reload", name)
    until(lambda: host.show(name, "StatusText").startswith("reload refused"), "the refusal")
    path.write_text("\n".join([setting, *lines]))
    host.systemctl("reload", name)
    until(lambda: host.show(name, "StatusText").startswith(serving), "the reload")
    assert host.show(name, "MainPID") == process
    if name == "main":
        host.systemctl("restart", name)
        assert '"grace": 7' in host.journal(name).replace('"grace":7', '"grace": 7')


def test_a_refused_pin_reaches_the_module_once(host, people):
    state = "/var/lib/keyquorum-custodian"
    variable = f"SOFTHSM2_CONF={state}/softhsm.conf"
    host.systemctl("stop", "ch-1")
    (host.root / "etc/keyquorum/custodian.env").write_text(variable)
    (host.root / state[1:] / "softhsm.conf").write_text(f"directories.tokendir = {state}/tokens\n")
    config = host.root / state[1:] / "data/custodian.toml"
    config.write_text(config.read_text().replace('_module = ""', '_module = "/usr/lib/softhsm/libsofthsm2.so"'))
    user = "env", variable, "runuser", "-u", "keyquorum-custodian", "--"
    host.run(*user, "mkdir", f"{state}/tokens")
    host.run(*user, "softhsm2-util", "--init-token", "--free", "--label=vault", f"--pin={PIN}", f"--so-pin={PIN}")
    secrets = "--passphrase-file=/etc/passphrase", "--pin-file=/etc/pin"
    host.run("env", variable, *host.role("ch-1", "change-lock", "--to=pkcs11", "--token=vault", *secrets))

    host.credential("999999999999", "custodian")
    assert host.systemctl("start", "ch-1", check=False).returncode
    until(lambda: host.show("ch-1", "StatusText").startswith("SEALED"), "systemd's own restart")
    host.systemctl("restart", "ch-1")
    assert host.journal("ch-1").count("refused the PIN") == 1
    assert sum(line.startswith("refused") for line in host.journal("ch-1").splitlines()) == 1
    host.credential(PIN, "custodian")
    host.systemctl("restart", "ch-1")
    assert host.show("ch-1", "StatusText").startswith("serving")
