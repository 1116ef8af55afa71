"""Tests the plugin for age without age: its texts, and hostile files. tests/interop/test_age.py uses the real one."""

import io
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keyquorum.secrets.age import bech32
from keyquorum.secrets.age.plugin import AgeConversation, unwrap
from keyquorum.secrets.age.stanza import Stanza
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from tests.fuzz.small_secrets import from_age, stanza


@pytest.mark.slow
@given(st.binary(max_size=200))
def test_bech32_returns_the_bytes_and_finds_typing_errors(data):
    text = bech32.encode("age1keyquorum", data)
    assert bech32.decode("age1keyquorum", text) == bech32.decode("age1keyquorum", text.upper()) == data
    for wrong in (text[:-1], text.capitalize(), text[:-3] + "pq"[text[-3] == "p"] + text[-2:]):
        with pytest.raises(MalformedError):
            bech32.decode("age1keyquorum", wrong)


def test_bech32_is_that_of_the_standard():
    assert bech32.encode("a", b"") == "a12uel5l"


@given(st.binary(max_size=150))
def test_a_body_of_any_length_is_read_back(body):
    AgeConversation(io.BytesIO(), sent := io.BytesIO()).send("msg", 1, body=body)
    message = AgeConversation(io.BytesIO(sent.getvalue()), io.BytesIO()).read()
    assert (message.command, message.arguments, message.body) == ("msg", ["1"], body)


@pytest.mark.parametrize("change", [{"name": "cohort"}, {"layout": "job"}, {"body_size": 1}])
def test_a_stanza_cannot_name_a_real_data_set(change):
    assert Stanza.parse(stanza().arguments, stanza().body) == stanza()
    hostile = replace(stanza(), description=replace(stanza().description, **change))
    with pytest.raises(MalformedError):
        Stanza.parse(hostile.arguments, hostile.body)


def test_a_file_with_many_stanzas_does_not_use_up_the_quota():
    asked, answers = [], io.BytesIO()

    def refuse(profile, each):
        asked.append(profile)
        raise RefusedError(Reason.UNSEAL, "no")

    unwrap(AgeConversation(io.BytesIO(from_age(*[stanza()] * 50)), answers), refuse)
    assert asked == ["profile"] * 8
    assert answers.getvalue().startswith(b"-> error internal\n")
