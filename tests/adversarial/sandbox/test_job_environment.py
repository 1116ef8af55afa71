"""Sockets, packages, images, secrets and egress: each works for a job, and none leads out of its jail."""

import json
import os
import socket
import socketserver
import tarfile
import tempfile
import threading
from dataclasses import replace
from pathlib import Path

import pytest

from keyquorum_core.crypto.signing import Identity
from keyquorum_core.job.manifest import Resources
from keyquorum_gpu_worker.jobs.environment.egress import Relay
from keyquorum_gpu_worker.jobs.environment.provider import Environment, Provider
from keyquorum_gpu_worker.sandbox.runner import run_job
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder
from keyquorum_gpu_worker.sandbox.specification import Setup, choose_user
from keyquorum_gpu_worker.worker import Worker
from tests.support.jobs.bench import Bench, bench, folder, with_namespaces
from tests.support.software import (
    digest,
    docker_archive,
    image_config,
    link,
    oci_layout,
    shell_layer,
    tar,
    wheel,
    write,
)

__all__ = ["bench", "folder"]
pytestmark = pytest.mark.slow

CAT, LN = Path("/bin/cat").read_bytes(), Path("/bin/ln").read_bytes()
IN_IMAGE = 'image = "image.tar"\nentrypoint = "sh run.sh"\n'


@pytest.fixture
def service():
    """Answers with what it got, in capitals."""

    class Shout(socketserver.StreamRequestHandler):
        def handle(self):
            server.calls += 1
            self.wfile.write(self.rfile.read().upper())

    with socketserver.TCPServer(("127.0.0.1", 0), Shout) as server:
        server.calls, server.port = 0, server.server_address[1]
        threading.Thread(target=server.serve_forever, args=[0.02]).start()
        yield server
        server.shutdown()


def printed(job):
    assert job.end.outcome == "completed", (job.end.reason, job.log())
    return job.log().split()


async def test_multiprocessing_works_with_every_start_method(bench, folder):
    code = """
        import getpass, multiprocessing, os, socket

        def child(queue, done):
            mine, theirs = multiprocessing.Pipe()
            queue.put(theirs)  # a descriptor travels through a UNIX socket, as in PyTorch's DataLoader
            mine.send("batch")
            done.wait()

        if __name__ == "__main__":
            for context in map(multiprocessing.get_context, ("fork", "spawn", "forkserver")):
                queue, done = context.Queue(), context.Event()
                process = context.Process(target=child, args=(queue, done))
                process.start()
                print(queue.get().recv())
                done.set()
                process.join()
            server = socket.create_server(("localhost", 0))
            socket.create_connection((socket.gethostname(), server.getsockname()[1]))
            print(getpass.getuser())
            os.system("python3 -c 'import numpy' && echo same > /dev/stdout")
        """
    assert printed(await bench.run(write(folder, {"main.py": code}))) == [*["batch"] * 3, "job", "same"]


@with_namespaces
async def test_a_job_has_its_own_addresses_terminals_and_shared_memory(bench, folder):
    code = """
        import os, shutil, socket
        socket.getaddrinfo("localhost", 1, socket.AF_INET, flags=socket.AI_ADDRCONFIG)
        os.openpty()
        print(shutil.disk_usage("/dev/shm").total >> 20, os.environ["TMPDIR"])
        """
    assert printed(await bench.run(write(folder, {"main.py": code}))) == ["1024", "/keyquorum/tmp"]


async def test_mapped_files_and_shared_pages_are_not_counted_again(bench, folder):
    code = """
        import mmap, os, time
        with open(os.environ["TMPDIR"] + "/weights", "w+b") as file:
            for _ in range(100): file.write(bytes(1 << 20))
            mapped = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
        own = b"x" * (25 << 20)
        os.fork(); os.fork()
        mapped[::4096]
        time.sleep(0.6)
        """
    limit = {"job.toml": "[resources]\nmemory_mib = 80"}
    printed(await bench.run(write(folder, {"main.py": code, **limit})))
    nameless = "import mmap, time\nm = mmap.mmap(-1, 100 << 20)\nm[::4096] = b'x' * 25600\ntime.sleep(60)"
    job = await bench.run(write(folder, {"main.py": nameless}))
    assert job.end.outcome == "out-of-memory"
    assert "`memory_mib`" in job.result().reason


async def test_egress_reaches_the_listed_name_and_port_only(bench, folder, service):
    with socket.create_server(("127.0.0.1", 0)) as unlisted:
        code = f"""
            import socket
            port, other = {service.port}, {unlisted.getsockname()[1]}
            name = "qpu.localhost"
            for address in ((name, port), (name, other), ("b.localhost", port), ("127.0.0.1", port)):
                try:
                    connection = socket.create_connection(address)
                except OSError:
                    print("refused")
                    continue
                connection.sendall(b"x" * 300_000)
                connection.shutdown(socket.SHUT_WR)
                print(connection.makefile().read().count("X"))
            """
        assert printed(await bench.run(write(folder, {"main.py": code}))) == ["refused"] * 4
        write(folder, {"job.toml": f'[egress]\nallow = ["QPU.localhost:{service.port}"]'})
        assert printed(await bench.run(folder)) == ["300000", *["refused"] * 3]
    assert service.calls == 1


def test_a_listed_name_does_not_lead_to_the_workers_own_services(service):
    notes = []
    relay = Relay(f"qpu.localhost:{service.port}", (), lambda event, values: notes.append(values))
    listener = socket.create_server(("127.0.0.1", 0))
    relay.serve(listener)
    with socket.create_connection(listener.getsockname()) as connection:
        assert connection.recv(1) == b""
    relay.close()
    assert (service.calls, notes[-1]["connections"], notes[-1]["failed"]) == (0, 0, 1)
    assert "egress_networks" in notes[-1]["error"]


async def test_secrets_reach_the_job_and_nothing_else(bench, folder, monkeypatch):
    monkeypatch.setenv("MY_TOKEN", "token-4711")
    files = {
        "job.toml": 'entrypoint = "sh run.sh"\n[env]\nSHOTS = 8\n'
        '[secrets]\nTOKEN = { env = "MY_TOKEN" }\nLICENCE = { file = "solver.lic" }',
        "solver.lic": "licence-0815\n",
        "run.sh": "echo $SHOTS $TOKEN *; cat $LICENCE $KEYQUORUM_SECRETS/TOKEN",
    }
    job = await bench.run(write(folder, files))
    assert printed(job) == ["8", "token-4711", "run.sh", "licence-0815", "token-4711"]
    assert [each.name for each in job.manifest.subjects] == ["run.sh", "~keyquorum/secrets"]
    assert list(bench.scratch.iterdir()) == []


@with_namespaces
async def test_packages_are_installed_once_and_their_code_stays_in_the_jail(bench, folder, tmp_path):
    outside = tmp_path / "outside"
    hook = f"import os; os.system('exec 2>/dev/null; echo x > {outside}; cat {bench.config.tls_key}; echo hook')"
    files = {
        "solver.py": "import numpy\ndef main(): print('solved')",
        "solver-1.0.dist-info/entry_points.txt": "[console_scripts]\nsolve = solver:main",
        "hook.pth": hook,
        "setup.py": "raise SystemExit('an install script ran')",
    }
    wheel(folder / "wheels", "solver", files)
    script = 'solve | uniq; command -v python; touch "$(command -v solve)" 2>/dev/null || echo read-only'
    write(folder, {"run.sh": script, "job.toml": 'entrypoint = "sh run.sh"'})
    first = await bench.run(folder)
    hooked, solved, python, changed = printed(first)
    assert (hooked, solved, changed, outside.exists()) == ("hook", "solved", "read-only", False)

    await bench.worker.close()
    bench.worker = Worker(bench.config)  # as another process of the same worker
    assert printed(await bench.run(folder)) == printed(first)
    (kept,) = bench.scratch.iterdir()
    look = f"import os; print(os.path.exists({python!r}), os.path.exists('{kept}/work'))"
    assert printed(await bench.run(write(tmp_path / "other", {"main.py": look}))) == ["False", "False"]
    assert (
        replace(first.manifest, owner_identity=Identity.generate().public).software_digest
        != first.manifest.software_digest
    )

    bench.worker.prepare()
    await bench.worker.close()
    assert list(bench.scratch.iterdir()) == []


async def test_a_worker_refuses_what_it_cannot_provide_before_it_asks_for_the_key(bench, folder):
    job = await bench.run(write(folder, {"main.py": ""}), packages="python-3.2")
    assert (job.end.outcome, job.end.custodians) == ("refused", ())
    assert "python-3.2" in job.end.reason


@with_namespaces
async def test_layers_become_the_root(bench, folder):
    lower = tar({"a/gone": b"", "a/stays": b"old\n", "b/old": b"", "alias": link("/a")})
    hard = {"type": tarfile.LNKTYPE, "linkname": "a/stays"}
    upper = tar({"a/.wh.gone": b"", "b/new": b"", "b/.wh..wh..opq": b"", "alias/stays": b"new\n", "hard": hard})
    archive = tar(oci_layout([shell_layer(), lower, upper], ["amd64", "arm64"]))
    script = "echo /a/* /b/* /usr/bin/* *; cat /hard; echo x 2>/dev/null >/a/stays || echo read-only"
    job = await bench.run(write(folder, {"image.tar": archive, "job.toml": IN_IMAGE, "run.sh": script}))
    assert printed(job) == ["/a/stays", "/b/new", "/usr/bin/*", "run.sh", "new", "read-only"]


@with_namespaces
async def test_an_image_brings_its_command_and_variables(bench, folder):
    layers = [shell_layer()]
    config = image_config(
        layers, Entrypoint=["sh", "-c"], Cmd=["echo $A $B $PWD"], Env=["A=1", "B=1"], WorkingDir="/bin"
    )
    write(folder, {"image.tar": docker_archive(layers, config), "job.toml": 'image = "image.tar"\n[env]\nB = 2'})
    for _ in ("unpacked", "cached"):
        assert printed(await bench.run(folder)) == ["1", "2", "/bin"]


@with_namespaces
async def test_the_place_of_the_workers_scratch_folder_hides_nothing_of_an_image(bench, folder, tmp_path):
    with tempfile.TemporaryDirectory(dir="/var/tmp") as scratch:
        on_disk = Bench(bench.cluster, tmp_path / "other", Path(scratch))
        layers = [shell_layer(), tar({"var": link("/kept"), "kept/file": b"seen\n"})]
        files = {"image.tar": docker_archive(layers), "job.toml": IN_IMAGE, "run.sh": "cat /var/file"}
        try:
            assert printed(await on_disk.run(write(folder, files))) == ["seen"]
        finally:
            await on_disk.worker.close()


@with_namespaces
async def test_a_job_in_an_image_has_its_secrets_and_its_links_arrive(bench, folder, monkeypatch):
    monkeypatch.setenv("TOKEN", "s3cret")
    layers = [shell_layer(), tar({"bin/ln": {"data": LN, "mode": 0o755}})]
    script = "cat $KEYQUORUM_SECRETS/TOKEN >made; ln -s $HOME/made $KEYQUORUM_OUTPUT/copy; echo $PWD $HOME $TMPDIR"
    settings = f'{IN_IMAGE}[secrets]\nTOKEN = {{ env = "TOKEN" }}'
    job = await bench.run(write(folder, {"image.tar": docker_archive(layers), "job.toml": settings, "run.sh": script}))
    assert printed(job) == ["/keyquorum/work", "/keyquorum/work", "/keyquorum/tmp"]
    assert job.output() == {"copy": b"s3cret", "workdir/made": b"s3cret"}


@with_namespaces
async def test_a_hostile_image_gains_nothing(bench, folder, tmp_path):
    outside = write(tmp_path / "outside", {"kept": "the worker's"})
    layer = {
        "setuid": {"data": CAT, "mode": 0o6755},
        "device": {"type": tarfile.CHRTYPE, "devmajor": 1, "devminor": 5, "mode": 0o666},
        f"../../../../../..{outside}/climbed": b"x",
        "door": link(outside),
        "door/through": b"x",
        "door/.wh.kept": b"",
        ".wh...": b"",
        **{name: link(outside) for name in ("etc", "dev", "proc", "keyquorum")},  # where the worker mounts and writes
    }
    script = "[ -u /setuid -o -g /setuid -o -e /device -o -e /door/kept ] && echo gained; /setuid /proc/self/status"
    files = {"image.tar": docker_archive([shell_layer(), tar(layer)]), "job.toml": IN_IMAGE, "run.sh": script}
    words = printed(await bench.run(write(folder, files)))
    assert "gained" not in words
    assert words[words.index("CapEff:") + 1] == "0" * 16
    assert os.listdir(outside) == ["kept"]


@with_namespaces
async def test_only_the_image_that_the_manifest_names_runs(bench, folder):
    layers = [shell_layer(), tar({"a": b"signed"})]
    write(folder, {"image.tar": docker_archive(layers), "job.toml": IN_IMAGE, "run.sh": "echo RAN"})
    other = await bench.run(folder, image=digest(b"another"))
    assert other.result().reason.startswith("DIGEST")
    write(folder, {"image.tar": docker_archive([layers[0], tar({"a": b"changed"})], image_config(layers))})
    changed = await bench.run(folder)
    assert "layer 1 has the digest" in changed.log()
    assert "RAN" not in other.log() + changed.log()
    assert list(bench.scratch.iterdir()) == []


@with_namespaces
async def test_an_image_gets_the_driver_and_is_deleted_when_its_job_is_stopped(bench, folder, tmp_path):
    host = write(
        tmp_path / "host", {"libcuda.so.570.1": b"\x7fELF\x02", "32/libcuda.so.570.1": b"\x7fELF\x01", "smi": ""}
    )
    (host / "libcuda.so.1").symlink_to("libcuda.so.570.1")
    places = {"libcuda.so.570.1": "/usr/lib", "32/libcuda.so.570.1": "/usr/lib", "smi": "/usr/bin"}
    edits = {
        "mounts": [{"hostPath": f"{host}/{name}", "containerPath": f"{at}/{name}"} for name, at in places.items()],
        "hooks": [{"args": ["nvidia-cdi-hook", "create-symlinks", "--link", "libcuda.so.1::/usr/lib/libcuda.so"]}],
        "env": ["NVIDIA_VISIBLE_DEVICES=void"],
    }
    write(host, {"nvidia.json": json.dumps({"kind": "nvidia.com/gpu", "containerEdits": edits})})
    job = await bench.run(
        write(folder, {"image.tar": docker_archive([shell_layer()]), "job.toml": IN_IMAGE, "run.sh": ""})
    )
    manifest = replace(job.manifest, resources=Resources(gpus=1))
    assert manifest.needs - Provider(bench.scratch, "", cdi=[]).features == {"cdi"}

    provider, user, stop = (
        Provider(bench.scratch, str(bench.config.tls_key), cdi=[host]),
        choose_user(bench.scratch),
        threading.Event(),
    )
    with ScratchFolder(bench.scratch, user) as own:
        environment = Environment(provider, manifest, own, user, stop, lambda event, values: None)
        script = "cd $LD_LIBRARY_PATH; echo * ../bin/* $NVIDIA_VISIBLE_DEVICES; cat libcuda.so.570.1"
        setup = environment.complete(Setup(), bytearray())
        run = run_job(("sh", "-c", script), own, manifest.resources, user=user, cancelled=stop, setup=setup)
        stop.set()
        environment.close()
    assert run.log == b"libcuda.so libcuda.so.1 libcuda.so.570.1 ../bin/smi void\n\x7fELF\x02"
    assert list(bench.scratch.iterdir()) == []


async def test_a_folder_with_more_files_than_a_manifest_names_arrives(bench, folder):
    code = "import glob; print(sum(int(open(name).read()) for name in glob.glob('data/*/*')))"
    job = await bench.run(write(folder, {"main.py": code, **{f"data/{n % 7}/{n}": b"%d" % n for n in range(4200)}}))
    assert printed(job) == [str(sum(range(4200)))]
    assert len(job.manifest.subjects) == 257
    assert "main.py" in [each.name for each in job.manifest.subjects]
