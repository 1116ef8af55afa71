"""When the worker may save a checkpoint folder in which a trainer writes its steps file by file."""

import pytest

from keyquorum_gpu_worker.jobs.attempt.steps import TrainingSteps

TRAINER = ["config.json", "model.safetensors", "training_args.bin", "optimizer.pt", "trainer_state.json"]
OTHER = ["model.bin", "optimizer.bin", "random_states.pkl"]


class Folder:
    def __init__(self):
        self.now = 0
        self.steps = TrainingSteps(lambda: self.now)

    def may_be_saved(self, *steps, after=0):
        self.now += after
        return self.steps.are_complete({path: size for step in steps for path, size in step.items()})


def step(name, files, size=1):
    return {f"{name}/{file}": size for file in files}


@pytest.mark.parametrize("parent", ["", "run/"])
def test_a_step_of_the_trainer_counts_only_with_its_last_file(parent):
    folder, earlier = Folder(), {}
    for name in (f"{parent}checkpoint-90", f"{parent}checkpoint-100"):
        for written in range(1, len(TRAINER)):
            assert not folder.may_be_saved(earlier, step(name, TRAINER[:written]))
            assert not folder.may_be_saved(earlier, step(name, TRAINER[:written]), after=20)
        assert not folder.may_be_saved(earlier, step(name, TRAINER) | {f"{name}/trainer_state.json": 0}, after=600)
        assert folder.may_be_saved(earlier, step(name, TRAINER))
        earlier = step(name, TRAINER)


def test_no_pause_completes_a_later_step_of_the_trainer():
    folder, steps = Folder(), (step("checkpoint-1", TRAINER), step("checkpoint-2", [*TRAINER[:-1], "extra"]))
    assert not folder.may_be_saved(*steps)
    assert not folder.may_be_saved(*steps, after=86400)


def test_an_earlier_step_may_be_half_deleted():
    assert Folder().may_be_saved(step("checkpoint-1", TRAINER[:2]), step("checkpoint-2", TRAINER))


def test_a_step_of_deepspeed_belongs_to_the_step_of_the_trainer_around_it():
    assert Folder().may_be_saved(step("checkpoint-5", TRAINER), step("checkpoint-5/global_step5", OTHER))


def test_the_first_step_of_another_program_counts_when_it_has_stopped_growing():
    folder = Folder()
    assert not folder.may_be_saved(step("step_1", OTHER[:1]))
    assert not folder.may_be_saved(step("step_1", OTHER), after=29)
    assert not folder.may_be_saved(step("step_1", OTHER, size=2), after=29)
    assert not folder.may_be_saved(step("step_1", OTHER, size=2), after=29)
    assert folder.may_be_saved(step("step_1", OTHER, size=2), after=1)


@pytest.mark.parametrize("earlier", [step("checkpoint_1", OTHER), {}], ids=["kept", "deleted first"])
def test_its_later_steps_count_when_they_have_as_many_files(earlier):
    folder = Folder()
    folder.may_be_saved(step("checkpoint_1", OTHER))
    assert not folder.may_be_saved(earlier, step("checkpoint_2", OTHER[:2]))
    assert folder.may_be_saved(earlier, step("checkpoint_2", OTHER))


def test_other_names_never_wait():
    assert Folder().may_be_saved({"checkpoint-5": 1, "trial_7/result": 1, "deep/state": 1})
