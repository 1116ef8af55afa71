"""The tutorial on secrets, with its steps for the real SOPS."""

from tests.support.outside.programs import program
from tests.support.tutorials.reader import Reader


def test_the_tutorial_works_with_sops(tmp_path):
    program("sops")
    with Reader(tmp_path, {"sops"}) as reader:
        reader.follow("first-job")
        reader.follow("secrets")
