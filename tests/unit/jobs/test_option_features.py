"""An option is a feature of workers only if they act on it."""

from keyquorum_coordinator.jobs.dispatching.matching import JobRequirements, Wait, WorkerMachine, why_not
from keyquorum_core.job.options import JobOptions
from keyquorum_gpu_worker.jobs.environment.provider import ALWAYS

RELEASE_2 = frozenset({"env", "packed", "sealed_key", "folder_of", "secrets", "egress", "packages", "image", "data"})
FOR_CUSTODIANS = JobOptions(pins={"numpy": "ab" * 32}, worker_images=("guest-7",))


def lack(options, features):
    return why_not(
        JobRequirements(0, 1, 1, frozenset(), (), options.needs, frozenset()), WorkerMachine(features=features)
    )


def test_options_for_custodians_need_only_a_worker_that_can_read_them():
    assert FOR_CUSTODIANS.needs == {"manifest-0.3"}
    assert lack(FOR_CUSTODIANS, ALWAYS) is None
    assert lack(FOR_CUSTODIANS, RELEASE_2).kind is Wait.FEATURE


def test_an_option_on_which_workers_act_is_a_feature():
    options = JobOptions(secrets=("TOKEN",))
    assert lack(options, ALWAYS).text == "it does not support secrets"
    assert lack(options, RELEASE_2) is None


def test_a_job_for_another_python_or_processor_names_the_setting():
    worker = frozenset({"packages", "python-3.13", "x86_64"})
    text = lack(JobOptions(packages="python-3.15", architecture="x86_64"), worker).text
    assert 'set python = "3.13" in job.toml; call a function or an executor from Python 3.13' in text
    text = lack(JobOptions(packages="python-3.13", architecture="aarch64"), worker).text
    assert text.endswith('(set architecture = "x86_64" in job.toml)')
