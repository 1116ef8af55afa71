"""Whether `secret … --all-names` knows that it has all of an owner's names."""

from types import SimpleNamespace

import pytest

from keyquorum.admin.keys.dependents import Dependent
from keyquorum.cli.commands.secrets.secret import _find_names
from keyquorum.secrets.epochs import CipherState


@pytest.mark.parametrize("secrets", [0, 1])
def test_a_name_that_the_coordinator_cannot_suggest_is_counted_and_a_file_is_not(secrets):
    client = SimpleNamespace(
        profile=SimpleNamespace(principal=lambda role: SimpleNamespace(name="alice")),
        key_dependents=lambda key: [Dependent(key, 1, "alice", files=1, keep_until=0, secrets=secrets)],
        cipher=lambda key, name, classification: SimpleNamespace(state=lambda: CipherState(key, name, 1, 1, ())),
    )
    assert _find_names(client, "app").unknown == secrets
