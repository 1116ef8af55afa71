"""An entry of a list, a policy or a revocation either denies what its author means, or is refused before signing."""

import json

import pytest

from keyquorum.admin.documents import bulletins
from keyquorum.admin.policies.sources import load_source, sign_list, sign_policy
from keyquorum.admin.revocations.subjects import require_exact, typed
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_core.offline.policy.controls import read_controls
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin
from keyquorum_core.policy.lists import ControlledList, ListEntry
from keyquorum_core.policy.spelling import denied_by_list, ineffective, require_effective
from keyquorum_core.revocations import Revocations, ineffective_revocations
from keyquorum_core.subjects import KnownSubject, find
from tests.support.ceremonies import refused

OPERATOR = Identity.generate()


@pytest.fixture(params=["policy sign-list", "bulletin create"])
def signed(request, tmp_path):
    """Signs a sanctions list with these entries, and returns what custodians read."""

    def sign(*entries):
        body = {"entries": [{"kind": kind, "name": name, "classes": classes} for kind, name, *classes in entries]}
        (file := tmp_path / "list.json").write_text(json.dumps(body))
        common = {"cluster": "demo", "version": 1, "signers": [OPERATOR]}
        if request.param == "bulletin create":
            _, envelope = bulletins.make("sanctions-list", file.read_bytes(), issued_at=1, expires_at=2, **common)
        else:
            envelope = sign_list("sanctions", file, now=1, days=1, **common)
        return ControlledList.read(peek_bulletin(envelope).body, 1)

    return sign


@pytest.mark.parametrize(
    ("kind", "written", "names"),
    [
        ("owner", "Alice", ["alice"]),
        ("Owner", " alice\N{NO-BREAK SPACE}", ["alice"]),
        ("owner", "\N{FULLWIDTH LATIN CAPITAL LETTER A}li\N{ZERO WIDTH SPACE}ce", ["alice"]),
        ("owner", "proxy\N{EN DASH}buyer", ["proxy-buyer"]),
        ("region", "EU", ["EU", "eu"]),
        ("region", "ch", ["CH", "ch"]),
        ("region", "US-East-1", ["us-east-1"]),
        ("provider", " Télécom  Nord", ["Telecom Nord"]),
    ],
)
def test_a_name_is_signed_as_the_cluster_writes_it(signed, kind, written, names):
    assert [entry.name for entry in signed((kind, written), (kind, names[0])).entries] == names


@pytest.mark.parametrize(
    "entry",
    [
        ("owner", "Alice Smith"),
        ("owner", "alice@example.org"),
        ("owner", "\N{CYRILLIC SMALL LETTER A}lice"),
        ("owner", "ab" * 32),
        ("owner", "mal*"),
        ("region", "eu, us"),
        ("region", "e"),
        ("provider", " "),
        ("provider", "acme*"),
        ("provider", "acme\N{FULLWIDTH ASTERISK}"),
        ("provider", "acm?"),
        ("provider", "^acme"),
        ("owner", "alice", " "),
    ],
)
def test_an_entry_that_can_never_match_is_refused(signed, entry):
    refused(Reason.MALFORMED, signed, entry)


def test_providers_and_classes_match_in_any_spelling(signed):
    listed = signed(("provider", "Télécom Nord", "5a002.a", "3a *"))
    assert listed.entries[0].classes == ("3A*", "3a*", "5A002.a", "5a002.a")
    for export_control in ("5A002.A", "5A002 .a", " 3A001"):
        assert listed.lists("provider", "TÉLÉCOM nord ", export_control)
    assert not listed.lists("provider", "Telecom Nord", "5A002.b")
    assert not listed.lists("provider", "Telecom Sud", "3A001")


def test_only_entries_without_effect_are_reported():
    names = [
        ("owner", "Alice"),
        ("owner", "bob"),
        ("region", "EU"),
        ("region", "CH"),
        ("region", "ch"),
        ("region", "KP"),
    ]
    denied = denied_by_list("the list", ControlledList(1, [ListEntry(*name) for name in names]))
    owner, region = ineffective(denied, {"eu", "CH"})
    assert owner.startswith("the owner 'Alice' in the list has no effect")
    assert region == "the region 'EU' in the list has no effect: the inventory spells it 'eu'"


@pytest.mark.parametrize(
    ("rule", "is_refused"),
    [
        ('when { resource.owner == "Alice" }', True),
        ('when { resource.key == "x" || ["bob", "Alice"].contains(resource.owner) }', True),
        ('when { resource.regions.containsAny(["Europe"]) }', True),
        ('when { principal == Owner::"Alice" }', True),
        ('unless { resource.classification != "Secret" }', True),
        ('unless { !(resource.owner == "Alice") }', True),
        ('when { resource.owner == "alice" && resource.delegate == "" }', False),
        ('unless { resource.owner == "Alice" }', False),
    ],
)
def test_a_forbid_with_an_impossible_name_is_not_signed(tmp_path, rule, is_refused):
    (file := tmp_path / "a.cedar").write_text(
        f'@id("a") forbid(principal, action == Action::"submit", resource) {rule};'
    )
    source = load_source(str(file))

    def sign():
        return sign_policy(source, [OPERATOR], cluster="demo", custodians=(), version=1, now=1, days=1)

    if is_refused:
        assert "can never match" in refused(Reason.MALFORMED, sign).message
    else:
        assert peek_bulletin(sign()).kind == "policy"


def test_an_excluded_processor_is_read_in_any_case():
    row = {"description": "a", "excluded_processors": ["milan", "Sapphire Rapids"]}
    controls = read_controls({"name": "a", "title": "a", "classifications": {"a": row}})
    assert controls.rows[0].excluded_processors == ("Milan", "SapphireRapids")


@pytest.mark.parametrize(
    ("target", "written", "subject"),
    [
        ("owner", " ".join(["AB12"] * 16), "ab12" * 16),
        ("job", "A" * 26 + "\N{ZERO WIDTH SPACE}", "a" * 26),
        ("hardware", "NVIDIA\N{NON-BREAKING HYPHEN}GPU: 4A:0B:1C", "nvidia-gpu:4a0b1c"),
        ("hardware", "SEV-SNP-VLEK:CN=cc.Example.com", "sev-snp-vlek:CN=cc.Example.com"),
    ],
)
def test_a_revocation_is_signed_as_custodians_compare_it(target, written, subject):
    assert require_exact(target, typed(target, written), "it is a test") == (subject,)


def test_a_providers_name_is_found_in_the_inventorys_case():
    assert find(typed("hardware", "sev-snp-vlek:acme"), [KnownSubject("sev-snp-vlek:ACME")]) == ("sev-snp-vlek:ACME",)


def test_a_revocation_that_can_never_match_is_refused_or_reported():
    useless = [
        ("measurement", f"snp:{'ab' * 48}"),
        ("measurement", f"tdx:{'ab' * 32}"),
        ("hardware", f"tdx:{'0' * 32}"),
    ]
    for name in useless:
        refused(Reason.MALFORMED, require_exact, *name, "it is a test")
    names = [*useless, ("hardware", "sev-snp-vlek:acme"), ("measurement", f"tdx:{'ab' * 48}")]
    entries = [{"target": target, "subject": subject, "reason": "test", "at": 1} for target, subject in names]
    listed = Revocations.read(Bulletin("demo", "revocations", 1, 1, 2, {"revoked": entries, "lifted": []}))
    assert len(ineffective_revocations(listed, ["sev-snp-vlek:acme"])) == 3
    assert "spells it sev-snp-vlek:ACME" in ineffective_revocations(listed, ["sev-snp-vlek:ACME"])[0]


@pytest.mark.parametrize("control", ["owners", "purposes", "regions", "providers", "images", "export_classes"])
def test_the_controls_refuse_a_pattern(control):
    row = {"description": "d", control: ["acme*"]}
    error = refused(Reason.MALFORMED, read_controls, {"name": "n", "title": "t", "classifications": {"research": row}})
    assert "can never match" in error.message


def test_a_policy_compares_with_a_pattern_only_through_like(tmp_path):
    def check(effect, condition):
        scope = 'principal is Worker, action == Action::"release", resource is Job'
        (tmp_path / "p.cedar").write_text(f'@id("p") {effect} ({scope}) {condition};')
        require_effective(load_source(str(tmp_path)).policies)

    check("forbid", 'when { principal.provider like "acme*" || resource.columns.contains("smoker?") }')
    for effect, condition in (
        ("forbid", 'when { principal.provider == "acme*" }'),
        ("forbid", 'when { ["5A*"].contains(resource.export_control) }'),
        ("forbid", 'when { resource.purposes.contains("Marketing") }'),
        ("forbid", 'unless { principal.images.containsAny(["worker 1.*"]) }'),
        ("permit", 'when { resource.owner != "acme*" }'),
    ):
        assert "can never match" in refused(Reason.MALFORMED, check, effect, condition).message


def test_the_status_names_a_pattern_that_was_signed_earlier():
    (sentence,) = ineffective(denied_by_list("the list", ControlledList(1, [ListEntry("provider", "acme*")])))
    assert "no patterns" in sentence
