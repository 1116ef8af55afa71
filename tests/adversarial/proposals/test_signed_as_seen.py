"""What is signed is what its signer has named or seen."""

import pytest

from keyquorum.admin.proposals import Inbox
from keyquorum_core.operators.bulletin import peek_bulletin
from tests.support.boards.processes import cluster, opened, until
from tests.support.cluster import KEY, Running, eventually, sign_again
from tests.support.lies.stage import Person, open_stage

__all__ = ["cluster"]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(200)]


def test_an_order_shows_what_it_changes_of_the_key(cluster):
    cluster.run("olga", "keyquorum key create kept --recoverable")
    cluster.run("olga", "keyquorum key rotate kept --lease 2h --retain 0 --no-recoverable --inbox")
    with opened(cluster, "per", Inbox) as inbox:
        (item,) = inbox.items()
        inbox.sign(item.digest)
    with opened(cluster, "olga") as client:
        until(lambda: client.key("kept").epoch == 2)
        policy = client.key("kept").policy
    assert (policy.recoverable, policy.retain_seconds) == (False, 0)
    assert {"- /policy/recoverable: true", "- /policy/retain_seconds: until the operators destroy the epoch"} <= set(
        item.changes
    )


def test_the_coordinator_cannot_move_a_job_to_a_region_with_another_letter_case(tmp_path, monkeypatch):
    """The worker is in `ca`, California. Another machine is in `CA`, Canada."""
    monkeypatch.setattr("keyquorum_local.layout.REGION", "ca")
    (job := tmp_path / "job").mkdir()
    (job / "main.py").write_text("print(1)")
    (job / "job.toml").write_text('entrypoint = ["python", "main.py"]\nclassification = "research"\nregions = ["CA"]')

    def hide_canada(answer):
        for each in answer.custodians:
            each.regions[:] = ["ca"]

    def submitted():
        with Person(stage, "alice", "", tmp_path).connected() as alice:
            made = alice.client.submit(job, key=KEY)
            alice.client.cancel(made)
            return made.job.manifest.regions

    with open_stage(tmp_path / "local") as stage:
        assert submitted() == ("ca",)
        files = [stage.layout.custodian(name) / "bulletins/inventory.json" for name, _ in stage.layout.custodians]
        (real,) = peek_bulletin(files[0].read_bytes()).body["machines"]
        hardware = {kind: ["a" * len(ids[0])] for kind, ids in list(real["hardware"].items())[:1]}
        machines = [real, real | {"name": "toronto", "region": "CA", "hardware": hardware}]
        sign_again(Running(stage.layout, stage.cluster), files, body={"machines": machines})
        eventually(lambda: submitted() == ("CA",), "an honest coordinator keeps the region")
        with stage.liar.editing("Cluster/Describe", hide_canada):
            assert submitted() == ("CA",)
