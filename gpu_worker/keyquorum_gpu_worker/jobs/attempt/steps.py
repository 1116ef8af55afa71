"""Decides whether a trainer has finished writing the newest step in the checkpoint folder.

Trainers save a step as a numbered folder, such as ``checkpoint-500``, and write its files one after the other. They
resume from the highest number, and fail if a file is missing there. So the worker takes no snapshot while that folder
is incomplete. Earlier steps do not matter: a trainer may be deleting them.
"""

from __future__ import annotations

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
_LONG_SETTLE_SECONDS: Final = 900.0
_SIMILAR_SIZE: Final = 0.99  # steps differ a little, for example in the digits of their numbers
_SIMILAR_LAST_SIZE: Final = 0.9  # after the program's end, a smaller step has no time left to settle

_Files = dict[str, int]
"""The size of each file of a step, by its path in the step's folder."""


@dataclass(frozen=True, slots=True)
class _Extent:
    """How much of a step is written. An empty file is either a marker, or one that the program has only opened."""

    filled_files: int
    empty_files: int
    size: int

    @staticmethod
    def of(files: _Files) -> _Extent:
        filled_files = sum(size > 0 for size in files.values())
        return _Extent(filled_files, len(files) - filled_files, sum(files.values()))

    @property
    def files(self) -> int:
        return self.filled_files + self.empty_files


@dataclass(frozen=True, slots=True)
class _NewestStep:
    """What the last look showed of the step with the highest number."""

    number: int
    extent: _Extent
    grew_at: float
    expected: _Extent | None
    """The extent of the step before it. None for the first step."""


class TrainingSteps:
    """Follows the steps in one checkpoint folder. Numbered folders with the same parent and prefix are a series."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._newest: dict[str, _NewestStep] = {}

    def are_complete(self, sizes: Mapping[str, int], *, has_exited: bool = False, has_succeeded: bool = False) -> bool:
        """Whether the newest step of each series is complete. ``sizes`` has every file of the folder, by its path.

        ``has_exited`` says that the program has ended by itself, so that there is no further write to wait for.
        ``has_succeeded`` says that its status was 0, so that an empty file of a first step is a marker."""
        all_series: dict[str, dict[int, _Files]] = defaultdict(lambda: defaultdict(dict))
        for path, size in sizes.items():
            if (step := _step_of(path)) is not None:
                series, number, inner_path = step
                all_series[series][number][inner_path] = size
        # A program may delete a step before it writes the next, so a series is remembered while it has none.
        self._newest |= {series: self._observe(series, steps) for series, steps in all_series.items()}
        return all(
            self._is_complete(self._newest[series], steps, has_exited, has_succeeded)
            for series, steps in all_series.items()
        )

    def _observe(self, series: str, steps: Mapping[int, _Files]) -> _NewestStep:
        *earlier, number = sorted(steps)
        extent, grew_at, expected = _Extent.of(steps[number]), self._clock(), None
        last = self._newest.get(series)
        if last is not None and last.number == number:
            expected = last.expected
            if extent.files <= last.extent.files and extent.size <= last.extent.size:
                grew_at = last.grew_at
        elif earlier:  # the oldest may be half deleted
            expected = max((_Extent.of(steps[step]) for step in earlier[:-3:-1]), key=lambda step: step.files)
        elif last is not None:
            expected = last.extent
        return _NewestStep(number, extent, grew_at, expected)

    def _is_complete(
        self, newest: _NewestStep, steps: Mapping[int, _Files], has_exited: bool, has_succeeded: bool
    ) -> bool:
        files, extent, expected = steps[newest.number], newest.extent, newest.expected
        if any(_TRAINER_STATE in step for step in steps.values()):
            return files.get(_TRAINER_STATE, 0) > 0
        quiet_seconds = self._clock() - newest.grew_at
        # Other programs mark no end of a step, and the Trainer's first step looks like one of theirs.
        if expected is None and (_TRAINER_ARGUMENTS in files or (extent.empty_files and not has_succeeded)):
            return quiet_seconds >= _LONG_SETTLE_SECONDS
        if expected is None:
            return has_exited or quiet_seconds >= _SETTLE_SECONDS
        if extent.empty_files > expected.empty_files:
            return False
        has_all_files = extent.filled_files >= expected.filled_files and extent.files >= expected.files
        if has_all_files and extent.size >= (_SIMILAR_LAST_SIZE if has_exited else _SIMILAR_SIZE) * expected.size:
            return True
        return quiet_seconds >= (_LONG_SETTLE_SECONDS if _TRAINER_ARGUMENTS in files else _SETTLE_SECONDS)


def _step_of(path: str) -> tuple[str, int, str] | None:
    """The series and the number of the step that contains this file, and the file's path in that step.

    The outermost step counts, because DeepSpeed writes ``checkpoint-5/global_step5``.
    """
    parts = path.split("/")
    for depth, name in enumerate(parts[:-1]):
        if match := _STEP_FOLDER.fullmatch(name):
            return "/".join([*parts[:depth], match[1]]), int(match[2]), "/".join(parts[depth + 1 :])
    return None
