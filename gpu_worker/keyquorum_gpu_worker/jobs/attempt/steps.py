"""Decides whether a trainer has finished writing the newest step in the checkpoint folder.

Trainers save a step as a numbered folder, such as ``checkpoint-500``, and write its files one after the other. They
resume from the highest number, and fail if a file is missing there. So the worker takes no snapshot while that folder
is incomplete. Earlier steps do not matter: a trainer may be deleting them.
"""

from __future__ import annotations

import math
import re
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

_STEP_FOLDER: Final = re.compile(r"(checkpoint|ckpt|(?:global_)?step|epoch|iter)[-_=]?([0-9]{1,18})")
_TRAINER_STATE: Final = "trainer_state.json"  # Hugging Face's Trainer writes this file last
_TRAINER_ARGUMENTS: Final = "training_args.bin"  # and this one before it gathers the optimiser's state
_SETTLE_SECONDS: Final = 30.0
_TRAINER_SETTLE_SECONDS: Final = 900.0

_Files = dict[str, int]
"""The size of each file of a step, by its path in the step's folder."""


@dataclass(frozen=True, slots=True)
class _NewestStep:
    """What the last look showed of the step with the highest number."""

    number: int
    files: int
    size: int
    grew_at: float
    expected_files: float
    """The number of files in the step before it. It is infinite for the first step."""


class TrainingSteps:
    """Follows the steps in one checkpoint folder. Numbered folders with the same parent and prefix are a series."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._newest: dict[str, _NewestStep] = {}

    def are_complete(self, sizes: Mapping[str, int]) -> bool:
        """Whether the newest step of each series is complete. ``sizes`` has every file of the folder, by its path."""
        all_series: dict[str, dict[int, _Files]] = defaultdict(lambda: defaultdict(dict))
        for path, size in sizes.items():
            if (step := _step_of(path)) is not None:
                series, number, inner_path = step
                all_series[series][number][inner_path] = size
        self._newest = {series: self._observe(series, steps) for series, steps in all_series.items()}
        return all(self._is_complete(self._newest[series], steps) for series, steps in all_series.items())

    def _observe(self, series: str, steps: Mapping[int, _Files]) -> _NewestStep:
        *earlier, number = sorted(steps)
        files, size = len(steps[number]), sum(steps[number].values())
        grew_at, expected_files = self._clock(), math.inf
        last = self._newest.get(series)
        if last is not None and last.number == number:
            expected_files = last.expected_files
            if files <= last.files and size <= last.size:
                grew_at = last.grew_at
        elif earlier:
            expected_files = max(len(steps[step]) for step in earlier[-2:])  # the oldest may be half deleted
        elif last is not None:  # this program deletes a step before it writes the next
            expected_files = last.files
        return _NewestStep(number, files, size, grew_at, expected_files)

    def _is_complete(self, newest: _NewestStep, steps: Mapping[int, _Files]) -> bool:
        files = steps[newest.number]
        if any(_TRAINER_STATE in step for step in steps.values()):
            return files.get(_TRAINER_STATE, 0) > 0
        # Other programs mark no end of a step, and the Trainer's first step looks like one of theirs.
        settle_seconds = _TRAINER_SETTLE_SECONDS if _TRAINER_ARGUMENTS in files else _SETTLE_SECONDS
        return newest.files >= newest.expected_files or self._clock() - newest.grew_at >= settle_seconds


def _step_of(path: str) -> tuple[str, int, str] | None:
    """The series and the number of the step that contains this file, and the file's path in that step.

    The outermost step counts, because DeepSpeed writes ``checkpoint-5/global_step5``.
    """
    parts = path.split("/")
    for depth, name in enumerate(parts[:-1]):
        if match := _STEP_FOLDER.fullmatch(name):
            return "/".join([*parts[:depth], match[1]]), int(match[2]), "/".join(parts[depth + 1 :])
    return None
