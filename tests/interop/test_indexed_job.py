"""The real API server, Job controller and webhook place the workers of a job on several machines.

The test plays the kubelet: it runs the command of each pod's container, and reports how it ended.
"""

import json
import signal
import subprocess
from contextlib import ExitStack, closing
from pathlib import Path

from keyquorum_local.cluster import Cluster
from tests.support import forked
from tests.support.cluster import KEY, Running, lay_out
from tests.support.machines import lan
from tests.support.outside.kubernetes import MANIFESTS, control_plane
from tests.support.outside.programs import PATIENCE, environment, program, until
from tests.support.processes.scheduling import SUM_OF_RANKS, submit_script

EXAMPLE = Path(__file__).parents[2] / "examples" / "schedulers" / "kubernetes_nodes.yaml"
SETTINGS = ("namespaces = false", "namespaces = true"), ("nodes = false", "nodes = true")
INDEX = "batch.kubernetes.io/job-completion-index"


class Kubelet(ExitStack):
    def __init__(self, kubernetes, worker_folder):
        super().__init__()
        self.kubernetes, self.folder, self.started = kubernetes, worker_folder, set()

    def start(self, count):
        """Waits for so many new pods, and starts their workers. Returns them by index."""

        def new_pods():
            pods = (self.kubernetes.get("/api/v1/namespaces/keyquorum-jobs/pods") or {}).get("items") or []
            new = [each for each in pods if each["metadata"]["name"] not in self.started]
            return new if len(new) == count else None

        found = {}
        for pod in until(new_pods, f"{count} new pods"):
            (worker,) = pod["spec"]["containers"]
            assert {"name": "keyquorum-tunnel", "mountPath": "/dev/net/tun"} in worker["volumeMounts"]
            arguments = [each.replace("/etc/keyquorum", str(self.folder)) for each in worker["args"]]
            command = [program(*worker["command"]), *arguments]
            process = self.enter_context(subprocess.Popen(command, env=environment(self.kubernetes.folder)))
            self.callback(process.kill)
            self.started.add(pod["metadata"]["name"])
            found[pod["metadata"]["annotations"][INDEX]] = pod["metadata"]["name"], process
        return found

    def report_end(self, name, process):
        code = process.wait(PATIENCE)
        state = {"terminated": {"exitCode": code if code >= 0 else 128 - code}}
        status = {
            "phase": "Failed" if code else "Succeeded",
            "containerStatuses": [{"name": "keyquorum-worker", "state": state}],
        }
        line = f"-n keyquorum-jobs patch pod {name} --subresource=status --type=merge -p"
        self.kubernetes.kubectl(line, json.dumps({"status": status}))


def test_an_indexed_job_runs_all_ranks_and_replaces_a_killed_one(tmp_path):
    lan.require()
    for name in ("kubernetes", "job"):
        (tmp_path / name).mkdir()
    (tmp_path / "job" / "job.toml").write_text('entrypoint = ["python", "main.py"]\nclassification = "research"\n')
    with ExitStack() as stack:
        kubernetes = stack.enter_context(control_plane(tmp_path / "kubernetes"))
        kubernetes.kubectl("apply", *(f"-f={each}" for each in sorted(MANIFESTS.iterdir()) if each.name[0] in "78"))
        stack.enter_context(kubernetes.webhook(*SETTINGS))
        kubernetes.register_webhook()
        layout = lay_out(tmp_path / "local")
        cluster = stack.enter_context(Cluster(layout, spawn=forked.Popen))
        cluster.worker.stop()
        client = stack.enter_context(Running(layout, cluster).connect())
        client.key_create(KEY)
        job = submit_script(client, tmp_path / "job", SUM_OF_RANKS, nodes=2)
        text = EXAMPLE.read_text().replace("JOB_ID", job.id).replace("NODES", "2")

        def is_admitted():
            try:
                return kubernetes.kubectl("create -f -", text=text)
            except AssertionError as error:
                raise OSError(error) from None

        until(is_admitted, "the webhook's registration")
        kubelet = stack.enter_context(Kubelet(kubernetes, layout.worker))
        pods = kubelet.start(2)
        with closing(client.watch(job)) as events:
            assert any("checkpoint 1 saved" in event.detail for event in events)

        pods["1"][1].send_signal(signal.SIGKILL)
        kubelet.report_end(*pods["1"])
        replacement = kubelet.start(1)
        assert list(replacement) == ["1"]
        with client.result(job, timeout=PATIENCE) as result:
            assert dict(result.files) == {"sum": b"1", "rank-1/sum": b"1"}
        for each in (pods | replacement).values():
            kubelet.report_end(*each)

        def status():
            return kubernetes.get(f"/apis/batch/v1/namespaces/keyquorum-jobs/jobs/keyquorum-{job.id}")["status"]

        until(lambda: "completionTime" in status(), "the end of the Job")
        assert (status()["succeeded"], status()["failed"]) == (2, 1)
