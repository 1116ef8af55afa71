"""Whether `secret … --all-names` knows that it has all of an owner's names."""

from types import SimpleNamespace

import pytest

from keyquorum.admin.keys.dependents import Dependent
from keyquorum.cli.commands.secrets.secret import _find_names
from keyquorum.secrets.epochs import CipherState


@pytest.mark.parametrize(("secrets", "is_upgraded", "unknown"), [(0, False, None), (1, False, 1), (0, True, 0)])
def test_a_file_can_be_a_name_while_earlier_nodes_may_count_it(secrets, is_upgraded, unknown):
    roster = SimpleNamespace(is_at_least=lambda release: is_upgraded)
    client = SimpleNamespace(
        profile=SimpleNamespace(roster=roster, principal=lambda role: SimpleNamespace(name="alice")),
        key_dependents=lambda key: [Dependent(key, 1, "alice", files=1, keep_until=0, secrets=secrets)],
        cipher=lambda key, name, classification: SimpleNamespace(state=lambda: CipherState(key, name, 1, 1, ())),
    )
    assert _find_names(client, "app").unknown == unknown
