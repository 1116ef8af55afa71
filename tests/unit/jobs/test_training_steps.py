"""When the worker may save a checkpoint folder in which a trainer writes its steps file by file."""

import pytest

from keyquorum_gpu_worker.jobs.attempt.steps import TrainingSteps

TRAINER = ["config.json", "model.safetensors", "training_args.bin", "optimizer.pt", "trainer_state.json"]
OTHER = ["model.bin", "optimizer.bin", "random_states.pkl"]


class Folder:
    def __init__(self):
        self.now = 0
        self.steps = TrainingSteps(lambda: self.now)

    def may_be_saved(self, *steps, after=0, has_exited=False):
        self.now += after
        sizes = {path: size for step in steps for path, size in step.items()}
        return self.steps.are_complete(sizes, has_exited=has_exited)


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


@pytest.mark.parametrize("earlier", [step("step_1", OTHER), {}], ids=["kept", "deleted first"])
def test_a_step_whose_last_file_is_still_empty_never_counts(earlier):
    folder, opened = Folder(), step("step_2", OTHER[:2], size=100) | step("step_2", OTHER[2:], size=0)
    folder.may_be_saved(step("step_1", OTHER))
    folder.may_be_saved(earlier)
    assert not folder.may_be_saved(earlier, opened)
    assert not folder.may_be_saved(earlier, opened, after=86400, has_exited=True)
    assert folder.may_be_saved(earlier, opened | step("step_2", OTHER[2:]))


def test_a_step_that_is_smaller_than_the_one_before_it_must_stop_growing_first():
    folder, earlier = Folder(), step("step_1", OTHER, size=100)
    half = step("step_2", OTHER[:2], size=100) | step("step_2", OTHER[2:], size=50)
    assert not folder.may_be_saved(earlier, half, has_exited=True)
    assert folder.may_be_saved(earlier, half, after=30)


def test_an_empty_marker_delays_only_the_first_step():
    folder, first = Folder(), step("step_1", OTHER) | {"step_1/_SUCCESS": 0}
    assert not folder.may_be_saved(first)
    assert not folder.may_be_saved(first, after=899)
    assert folder.may_be_saved(first, after=1)
    assert not folder.may_be_saved(first, step("step_2", OTHER))
    assert folder.may_be_saved(first, step("step_2", OTHER) | {"step_2/_SUCCESS": 0})


def test_a_first_step_needs_no_pause_if_the_program_has_exited():
    assert Folder().may_be_saved(step("step_1", OTHER), has_exited=True)
    assert not Folder().may_be_saved(step("checkpoint-1", TRAINER[:-1]), has_exited=True)


def test_an_empty_file_of_a_first_step_is_a_marker_only_if_the_program_has_succeeded():
    first = step("step_1", OTHER) | {"step_1/DONE": 0}
    assert not TrainingSteps().are_complete(first, has_exited=True)
    assert TrainingSteps().are_complete(first, has_exited=True, has_succeeded=True)


def test_other_names_never_wait():
    assert Folder().may_be_saved({"checkpoint-5": 1, "trial_7/result": 1, "deep/state": 1})
