"""Renews a worker's TLS certificate in a Kubernetes Secret. Pods can only read Secrets, so they cannot do that."""

from __future__ import annotations

import base64
import json
import os
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import quote

from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_gpu_worker.config import load_config, load_roster, load_tls
from keyquorum_runtime.disk.atomic import replace_file
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.tls.caller_tls import CallerTls
from keyquorum_runtime.tls.pairs import dates_of, dns_name
from keyquorum_runtime.web.authorities import trusting
from keyquorum_runtime.web.blocking import request


async def renew_secret(account: Path, namespace: str, secret_name: str, config_map: str, now: int) -> int:
    """Renews the certificate if it is in the last third of its life, and returns its end.

    ``account`` is the folder of the pod's service account. Raises ``UNAVAILABLE`` if a due renewal fails.
    """
    place = f"/api/v1/namespaces/{quote(namespace, safe='')}"
    secret_path = f"{place}/secrets/{quote(secret_name, safe='')}"
    secret = _ask(account, "GET", secret_path)
    texts = _ask(account, "GET", f"{place}/configmaps/{quote(config_map, safe='')}").get("data", {})
    files = {name: text.encode() for name, text in texts.items()}
    files |= {name: base64.b64decode(secret.get("data", {}).get(name, "")) for name in ("tls.crt", "tls.key")}
    begins, ends = dates_of(files["tls.crt"])
    if now < ends - (ends - begins) // 3:
        return ends
    with tempfile.TemporaryDirectory() as folder:
        for name, data in files.items():
            replace_file(Path(folder, Path(name).name), data, mode=0o600, durable=False)
        renewed = await _renewed(Path(folder))
    secret["data"]["tls.crt"] = base64.b64encode(renewed).decode()
    _ask(account, "PUT", secret_path, secret)  # its resourceVersion keeps this from undoing another change
    return dates_of(renewed)[1]


async def _renewed(folder: Path) -> bytes:
    config, said = load_config(folder), list[str]()
    # The author of the ConfigMap must not make this job read other files than those of the Secret.
    files = load_tls(replace(config, tls_certificate=folder / "tls.crt", tls_key=folder / "tls.key"))
    before = files.certificate
    caller = CallerTls(
        files,
        config.coordinator,
        [pem.encode() for pem in load_roster(config).coordinator_tls],
        dns_name(config.cluster, "coordinator", config.coordinator_name),
        peer=f"the coordinator at {config.coordinator}",
        remedy="Put the newest roster into the ConfigMap.",
        report=said.append,
    )
    caller.reached()
    await caller.close()
    if files.certificate == before:
        raise UnavailableError(Reason.UNAVAILABLE, "the TLS certificate was not renewed", actual=" ".join(said))
    return files.certificate


def _ask(account: Path, method: str, path: str, body: object = None) -> dict[str, Any]:
    token = read_bytes(account / "token", "the token of the pod's service account").decode().strip()
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    try:
        host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
        context = trusting((account / "ca.crt").read_bytes())
        answer = request(
            method,
            f"https://[{host}]:{port}{path}" if ":" in host else f"https://{host}:{port}{path}",
            None if body is None else json.dumps(body).encode(),
            headers,
            seconds=60,
            max_bytes=8 << 20,
            authorities=context,
            direct=True,  # only pods can reach this address
        )
        if answer.status == 200:
            return dict(json.loads(answer.body))
        problem = f"HTTP status {answer.status}"
    except UnavailableError as error:
        problem = str(error.actual)
    except (OSError, KeyError, ValueError) as error:
        problem = f"{type(error).__name__}: {error}"
    raise UnavailableError(
        Reason.UNAVAILABLE,
        f"Kubernetes did not carry out {method} {path}",
        actual=problem,
        next_step="Run this in a pod whose service account may get and update the Secret, and get the ConfigMap.",
    )
