"""A real Vault, and the programs that call it. They get dummy tokens and an empty home, and look for no updates."""

import subprocess
from contextlib import contextmanager

import httpx

from keyquorum_runtime.listeners.ports import choose_port
from tests.support.outside.programs import environment, program, running

QUIET = {"CHECKPOINT_DISABLE": "1", "SOPS_DISABLE_VERSION_CHECK": "true", "TF_IN_AUTOMATION": "1"}
ROOT_TOKEN = "dummy"


def run(folder, name, *arguments, fails=False, **variables):
    """Runs vault, sops or tofu in ``folder``. Returns its output, with its errors if it must fail."""
    done = subprocess.run(
        [program(name), *map(str, arguments)],
        cwd=folder,
        env=environment(folder, **QUIET, **variables),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    assert bool(done.returncode) == fails, done.stdout + done.stderr
    return done.stdout + done.stderr if fails else done.stdout


def seal_status(url):
    """None until the server answers."""
    try:
        return httpx.get(f"{url}/v1/sys/seal-status", trust_env=False).json()
    except httpx.TransportError:
        return None


@contextmanager
def real_vault(folder, *keys):
    """A Vault in memory, with a file audit device and these transit keys. Yields a client with its root token."""
    address = f"127.0.0.1:{choose_port()}"
    options = "-dev", "-dev-no-store-token", f"-dev-root-token-id={ROOT_TOKEN}", f"-dev-listen-address={address}"

    def ready():
        return "Development mode should NOT be used" in (folder / "vault.log").read_text()

    with (
        running("vault", "server", *options, folder=folder, ready=ready, **QUIET) as process,
        httpx.Client(base_url=f"http://{address}", headers={"X-Vault-Token": ROOT_TOKEN}, trust_env=False) as root,
    ):
        root.pid = process.pid
        audit = {"type": "file", "options": {"file_path": str(folder / "audit.log")}}
        root.put("/v1/sys/audit/file", json=audit).raise_for_status()
        root.put("/v1/sys/mounts/transit", json={"type": "transit"}).raise_for_status()
        for key in keys:
            root.put(f"/v1/transit/keys/{key}", json={}).raise_for_status()
        yield root


def limited_token(root, *keys):
    """A token that may do with these keys what a gateway's caller may do."""
    routes = {"encrypt": "update", "decrypt": "update", "rewrap": "update", "datakey/+": "update", "keys": "read"}
    rules = [
        f'path "transit/{route}/{key}" {{ capabilities = ["{what}"] }}'
        for key in keys
        for route, what in routes.items()
    ]
    rules.append('path "transit/keys/" { capabilities = ["list"] }')
    root.put("/v1/sys/policies/acl/caller", json={"policy": "\n".join(rules)}).raise_for_status()
    made = root.put("/v1/auth/token/create", json={"policies": ["caller"], "renewable": False})
    return made.json()["auth"]["client_token"]
