"""A private manifest shows no command, variable or file, and its private part gives the whole manifest back."""

import hashlib
import io
from dataclasses import replace

import pytest

from keyquorum.jobs.privacy import show_file_names
from keyquorum.sharing.approvals.requests import code_lines
from keyquorum_core.errors import Reason
from keyquorum_core.job import manifest as m
from keyquorum_core.job.artifact import EncryptingWriter
from keyquorum_core.job.attachments import PRIVATE, SECRETS, SOFTWARE
from keyquorum_core.job.bundle import write_bundle
from keyquorum_core.job.options import JobOptions
from keyquorum_core.job.private import GRANT_SALT, conceal, find_private, reveal
from keyquorum_core.job.service import Service
from tests.support.ceremonies import refused
from tests.support.samples import signed_vectors
from tests.support.samples.marks import forms_of

VECTORS = [each for name in ("manifest-private", "manifest-files") for each in signed_vectors.load(name)["vectors"]]
PINNED = "70ae34f79a7da439ad122ec95e36039d6e27ba98d9c4c086792461a55373d17d"
MARK = "TAKEOVER_OF_ACME"
DIGEST = hashlib.sha256(MARK.encode()).hexdigest()
WHEEL = m.Subject(f"{SOFTWARE}numpy-2/numpy.whl", "ab" * 32)
MACHINES = ({"sev-snp.image": "guest"},)
SERVICE = Service(name="web", machines=MACHINES, secrets=(MARK,))
OPTIONS = {
    "job": JobOptions(env={MARK: MARK}, secrets=(MARK,), executables=DIGEST, packages="python-3.11"),
    "service": JobOptions(env={MARK: MARK}, service=SERVICE, egress=("*",), sealed_key=b"-", packages="python-3.11"),
}


def example(options):
    subjects = m.Subject(MARK, DIGEST), m.Subject(SECRETS, "cd" * 32), WHEEL
    base = m.parse(VECTORS[0]["payload"])
    return replace(base, subjects=subjects, provenance=(), entrypoint=("python", MARK), options=options)


def replay(vector):
    signed = m.parse(vector["payload"])
    if vector["operation"] == "parse":
        assert m.job_id(m.payload(signed)) == vector["job_id"]
    else:
        assert m.subject(m.payload(reveal(signed, vector["private"]))).hex() == vector["whole_sha256"]


@pytest.mark.parametrize("vector", VECTORS, ids=lambda each: each["name"])
def test_vectors(vector):
    if vector["expect"] == "ok":
        replay(vector)
    else:
        refused(Reason(vector["expect"]), replay, vector)


def test_the_layout_is_pinned():
    signed, part = conceal(example(OPTIONS["job"]), "00" * 32)
    assert hashlib.sha256(m.payload(signed) + part).hexdigest() == PINNED


@pytest.mark.parametrize("kind", OPTIONS)
def test_the_signed_part_shows_no_mark_and_the_private_part_gives_all_back(kind):
    whole = example(OPTIONS[kind])
    signed, part = conceal(whole)
    assert any(form in m.payload(whole) for form in forms_of(MARK))
    assert not any(form in m.payload(signed) for form in forms_of(MARK))
    assert reveal(m.parse(m.payload(signed)), part) == whole
    assert conceal(whole)[0].subjects != signed.subjects, "without a salt, the digest would confirm a guess"


def test_the_scheduler_still_learns_what_a_job_needs():
    whole = example(OPTIONS["job"])
    signed, _ = conceal(whole)
    assert signed.software_id == whole.software_id != ""
    assert signed.needs == whole.needs - {"env", "executables"} | {"manifest-0.4"}
    assert "secrets" not in conceal(example(JobOptions()))[0].needs


def test_wheels_are_named_only_where_custodians_compare_them_with_a_grant():
    whole = example(OPTIONS["job"])
    assert WHEEL not in conceal(whole)[0].subjects
    assert WHEEL in conceal(whole, GRANT_SALT)[0].subjects
    other = replace(whole, subjects=(replace(WHEEL, sha256="ef" * 32),))
    assert other.software_id == whole.software_id, "a worker reports it, so it must confirm no guess"
    assert other.software_digest != whole.software_digest


def test_a_public_manifest_has_no_private_part():
    signed, part = conceal(example(JobOptions()))
    refused(Reason.DIGEST, reveal, replace(signed, options=JobOptions()), part)


def test_too_many_names_are_refused_before_anything_is_signed():
    subjects = tuple(m.Subject(f"{number:0200}", DIGEST) for number in range(m.MAX_SUBJECTS))
    refused(Reason.TOO_LARGE, conceal, replace(example(JobOptions()), subjects=subjects))


@pytest.mark.parametrize("names", [("#first", PRIVATE, "main.py"), ("main.py",)])
def test_the_private_part_is_found_in_its_bundle(names):
    key, sink = bytes(32), io.BytesIO()
    with EncryptingWriter(key, sink, b"bound") as writer:
        write_bundle([(name, len(name), lambda name=name: io.BytesIO(name.encode())) for name in names], writer)
    sink.seek(0)
    if PRIVATE in names:
        assert find_private(key, sink, b"bound") == PRIVATE.encode()
    else:
        refused(Reason.BUNDLE, find_private, key, sink, b"bound")


@pytest.mark.parametrize("kind", OPTIONS)
def test_approvers_who_see_the_names_of_files_are_told_that_they_see_no_code(kind):
    whole = example(OPTIONS[kind])
    signed, part = conceal(whole)
    listed = show_file_names(signed, whole, frozenset(each.name for each in whole.subjects))
    assert reveal(m.parse(m.payload(listed)), part) == whole
    shown = "\n".join(code_lines(listed))
    assert MARK in shown
    assert "You see its files' names, but not which code it runs." in shown
    assert "You cannot see which command, variables and files" in "\n".join(code_lines(signed))
