"""gateway.toml, and the commands that edit it."""

import pytest

from keyquorum.addons.gateway.config import GatewayKeySettings, parse_config, token_digest
from keyquorum.cli import run
from keyquorum_core.errors import MalformedError

DIGEST = token_digest(b"t").hex()
CALLER = f'token_sha256 = "{DIGEST}"\nkeys = ["app"]\nactions = ["encrypt"]\n'
GOOD = f'[keys.app]\nclassification = "research"\n[callers.a]\n{CALLER}'


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def gateway(line):
    return run(["gateway", *line.split()])


def test_by_default_a_quorum_decides_each_call_and_keys_are_separate():
    config = parse_config(GOOD.encode())
    assert (config.mount, config.keys) == (
        "transit",
        {"app": GatewayKeySettings("app", "app", "research", "", 0, False)},
    )


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (GOOD.replace('["app"]', '["other"]'), "no section in"),
        (GOOD.replace('["app"]', '["*"]'), "no section in"),
        (GOOD.replace('["app"]', "[]"), "keys"),
        (GOOD.replace('["encrypt"]', '["sign"]'), "unknown action"),
        (GOOD.replace('actions = ["encrypt"]', ""), "'actions' is missing"),
        (GOOD.replace(DIGEST, token_digest(b"").hex()), "token of a is empty"),
        (GOOD.replace(DIGEST, ""), "token_sha256"),
        (f"{GOOD}[callers.b]\n{CALLER}", "same token"),
        (f'{GOOD}until = "90d"', "not a time"),
        (f'{GOOD}until = "2030-01-01T00:00:00"', "time zone"),
        (f'{GOOD}untill = "2030-01-01T00:00:00Z"', "Did you mean 'until'"),
        (GOOD.replace("[callers", 'reuse = "soon"\n[callers'), "reuse"),
        (GOOD.replace("[callers", "reuse = inf\n[callers"), "reuse"),
        (GOOD.replace("[callers", 'reuse = "2d"\n[callers'), "longer than a day"),
        (GOOD.replace("research", "Top Secret"), "classification"),
        (GOOD.replace("callers.a", 'callers."a\\nb"'), "bad name"),
        (f'mount = "auth/token"\n{GOOD}', "mount"),
    ],
)
def test_a_wrong_file_is_refused(text, said):
    with pytest.raises(MalformedError, match=said):
        parse_config(text.encode())


@pytest.mark.parametrize("date", ['"2100-01-01 00:00:00Z"', "2100-01-01 00:00:00Z", "2100-01-01T01:00:00+01:00"])
def test_a_date_can_have_a_space_and_needs_no_quotation_marks(date):
    (caller,) = parse_config(f"{GOOD}until = {date}".encode()).callers.values()
    assert caller.until == 4102444800


def test_allow_prints_a_token_that_is_stored_only_as_a_digest(tmp_path, capsys):
    file = tmp_path / "gateway.toml"
    assert gateway("allow a --key app --classification research --reuse 5m") == 0
    first = capsys.readouterr().out.strip().encode()
    file.write_text(f"# my comment\n{file.read_text()}")
    file.chmod(0o640)
    assert gateway("allow b --key app --action decrypt --expires 2100-01-01T00:00:00Z") == 0
    second = capsys.readouterr().out.strip().encode()
    config = parse_config(file.read_bytes())
    assert config.keys["app"].reuse == 300
    assert config.callers[token_digest(first)].actions == {"encrypt", "decrypt", "rewrap"}
    assert (config.callers[token_digest(second)].actions, config.callers[token_digest(second)].until) == (
        {"decrypt"},
        4102444800,
    )
    assert first not in file.read_bytes()
    assert gateway("revoke a") == 0
    assert list(parse_config(file.read_bytes()).callers) == [token_digest(second)]
    assert file.read_text().startswith("# my comment")
    assert file.stat().st_mode & 0o777 == 0o640


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("allow a --key app", "already has a caller a"),
        ("allow b --key new", "needs a classification"),
        ("allow b --key app --classification personal", "another classification"),
        ("allow b --key app --action sign", "unknown action"),
        ("allow B --key app", "bad name"),
        ("allow b --key app --expires 2001-01-01T00:00:00Z", "has passed"),
        ("revoke b", "no such caller"),
        ("revoke a --config missing.toml", "is missing"),
        ("serve --tls-key a", "give both"),
        ("serve --kubernetes-socket a", "give both"),
    ],
)
def test_a_wrong_command_changes_nothing_and_prints_no_token(tmp_path, capsys, line, said):
    (tmp_path / "gateway.toml").write_text(GOOD)
    assert gateway(line) != 0
    printed = capsys.readouterr()
    assert (printed.out, said in printed.err) == ("", True), printed.err
    assert (tmp_path / "gateway.toml").read_text() == GOOD
