"""No test gains a mock without a spec, or a patch of a private name."""

import shutil
import subprocess

import pytest

from tests.shortcuts import KINDS, LIST, MOCK, PATCH, ROOT, found, read_list, shortcuts_in


@pytest.mark.parametrize(
    ("source", "kinds"),
    [
        ("Mock(name=1)", [MOCK]),
        ("mock.AsyncMock()", [MOCK]),
        ("Mock(spec=Client), Mock(Client), Mock(wraps=client)", []),
        ("monkeypatch.setattr('a.b._PAUSES', ())", [PATCH]),
        ("patch.object(Changes, '_enter', fake)", [PATCH]),
        ("node._clock = clock", [PATCH]),
        ("self._clock = clock; monkeypatch.setattr('a.public', '_value'); patch.object(A, '__init__')", []),
    ],
)
def test_a_shortcut_is_recognised(source, kinds):
    assert list(shortcuts_in(source).elements()) == kinds


@pytest.mark.slow
def test_the_list_has_exactly_the_shortcuts_that_remain():
    present, listed = found(), read_list(LIST.read_text())
    assert not present - listed, "use the test bed and its wire instead; see CONTRIBUTING.md"
    assert not listed - present, "run `python -m tests.shortcuts`"


@pytest.mark.slow
def test_the_list_only_shrinks():
    """It compares totals, so that a file can be renamed."""

    def git(*arguments):
        return subprocess.run(
            [shutil.which("git"), *arguments], cwd=ROOT, capture_output=True, text=True, check=True
        ).stdout

    def total(text, kind):
        return sum(count for (_, listed), count in read_list(text).items() if listed == kind)

    path = LIST.relative_to(ROOT).as_posix()
    for commit in git("log", "--format=%H", "--", path).split():
        earlier = git("show", f"{commit}:{path}")
        assert [kind for kind in KINDS if total(LIST.read_text(), kind) > total(earlier, kind)] == [], commit
