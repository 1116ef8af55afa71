"""Writes docs/spec/vectors/{manifest,manifest-*,release,key-request,telemetry}.json from fixed seeds. The
arguments name the files.

Each vector has an ``operation``, its inputs, and ``expect``: ``ok`` or the reason code. Short values are hex. Blobs are
base64, or a splice if they repeat most of an earlier vector's blob. Read :mod:`scripts.vectors.vector_files` before you
run this script: signed and sealed values are different in each run.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
from dataclasses import replace
from typing import Any

import rfc8785
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from keyquorum_core.crypto.signing import Identity, sign
from keyquorum_core.datasets.outputs import InheritedLimits, UnsignedHeader, describe_output
from keyquorum_core.datasets.software import PLAIN_BYTES, SoftwareBlock, list_id, write_block_list
from keyquorum_core.encoding import jcs
from keyquorum_core.job import manifest as m
from keyquorum_core.job import telemetry as t
from keyquorum_core.job.file_hash import FileHash
from keyquorum_core.job.options import JobOptions
from keyquorum_core.job.outputs import OutputRequest
from keyquorum_core.job.private import conceal
from keyquorum_core.job.provenance import PROVENANCE_TYPE, ProvenanceStatement
from keyquorum_core.job.statements import OPENING_TYPE_2
from keyquorum_core.release import key_request as k
from keyquorum_core.release import protocol as r
from scripts.vectors.vector_files import NOW, Vector, b64, edited, fixed, flip, identity, make_named, recipient, write


def example_manifest(owner: Identity) -> m.Manifest:
    digest = hashlib.sha256(b"file").hexdigest()
    return m.Manifest(
        subjects=(m.Subject("data/h2.json", digest), m.Subject("main.py", digest)),
        key_id="chem-2027",
        epoch=1,
        classification="internal",
        export_control="",
        regions=("CH", "eu-central-1"),
        evidence_types=("nvidia-gpu", "sev-snp"),
        resources=m.Resources(cpus=2, memory_mib=2048, gpus=0, wall_seconds=600, output_mib=64),
        owner="alice",
        owner_identity=owner.public,
        owner_hpke=recipient("alice", "MLKEM768_X25519").public,
        entrypoint=("python", "main.py", "--bond", "0.735"),
        not_before=NOW,
        not_after=NOW + 86400,
        issued_at=NOW - 60,
        nonce="0f" * 16,
        purposes=("chemistry", "research"),
        provenance=(example_provenance().entry("data/h2.json"),),
    )


def manifest_blake3() -> None:
    digest = FileHash(blake3=True)
    digest.update(bytes(at % 251 for at in range(102_400)))
    subjects = m.Subject.of("input", digest.digest()), m.Subject("main.py", hashlib.sha256(b"file").hexdigest())
    options = JobOptions(apart={"inputs": ""})
    job = dataclasses.replace(example_manifest(identity("alice")), subjects=subjects, provenance=(), options=options)
    data = m.payload(job)
    member = f'"blake3":"{subjects[0].blake3}"'.encode()
    cases = {
        "a file with BLAKE3": data,
        "two digests": data.replace(member, member + b',"sha256":"%s"' % (b"0" * 64)),
        "no digest": data.replace(member, b""),
        "an empty digest": data.replace(member, member + b',"sha256":""'),
        "a short digest": data.replace(member, member[:-3] + b'"'),
        "an unknown hash": data.replace(b'"blake3"', b'"blake2b"'),
        "no files are stored apart": data.replace(b'"apart":{"inputs":""},', b""),
    }
    vectors: list[Vector] = [
        {"name": name, "operation": "parse", "payload": b64(each), "expect": "MALFORMED"}
        for name, each in cases.items()
    ]
    vectors[0] |= {"expect": "ok", "job_id": m.job_id(data), "subject": m.subject(data).hex()}
    write("manifest-blake3", "Subjects with BLAKE3 digests; docs/spec/manifest.md", vectors)


def manifest_options() -> None:
    first, second = "a" * 64, "b" * 64
    options = JobOptions(
        data={"/data/a": first, "/data/b": second},
        no_review=(first, second),
        pins={"numpy": f"{first} {second}"},
        worker_images=("guest-7", "guest-8"),
    )
    data = m.payload(dataclasses.replace(example_manifest(identity("alice")), options=options))
    tree = json.loads(data)
    cases: dict[str, dict[str, object]] = {
        "options for custodians": {},
        "no_review is empty": {"no_review": []},
        "no_review is not sorted": {"no_review": [second, first]},
        "no_review repeats a digest": {"no_review": [first, first]},
        "no_review has other data": {"no_review": ["c" * 64]},
        "pins is empty": {"pins": {}},
        "a pin is not a digest": {"pins": {"numpy": "2.0"}},
        "worker_images is empty": {"worker_images": []},
        "worker_images is not sorted": {"worker_images": ["guest-8", "guest-7"]},
    }
    vectors: list[Vector] = []
    for name, changes in cases.items():
        changed = jcs.dumps(tree | {"predicate": tree["predicate"] | changes})
        vectors.append({"name": name, "operation": "parse", "payload": b64(changed), "expect": "MALFORMED"})
    vectors[0] |= {"expect": "ok", "job_id": m.job_id(data), "subject": m.subject(data).hex()}
    write("manifest-options", "Options that custodians check; docs/spec/manifest.md", vectors)


def manifest_gpus() -> None:
    resources = m.Resources(gpus=1, gpu_model="H100 NVL", gpu_memory_gb=80)
    data = m.payload(dataclasses.replace(example_manifest(identity("alice")), resources=resources))
    cases = {
        "a chosen GPU with its share of the machine": data,
        "a choice without GPUs": data.replace(b'"gpus":1', b'"gpus":0'),
        "gpu_model is empty": data.replace(b'"H100 NVL"', b'""'),
        "gpu_model has no word": data.replace(b'"H100 NVL"', b'"-"'),
        "gpu_memory_gb is zero": data.replace(b'"gpu_memory_gb":80', b'"gpu_memory_gb":0'),
    }
    vectors: list[Vector] = [
        {"name": name, "operation": "parse", "payload": b64(each), "expect": "MALFORMED"}
        for name, each in cases.items()
    ]
    vectors[0] |= {"expect": "ok", "job_id": m.job_id(data), "subject": m.subject(data).hex()}
    write("manifest-gpus", "The choice of GPUs; docs/spec/manifest.md", vectors)


def manifest_project() -> None:
    data = m.payload(dataclasses.replace(example_manifest(identity("alice")), options=JobOptions(project=True)))
    cases = {
        "a project with its own packages": data,
        "project is false": data.replace(b'"project":true', b'"project":false'),
        "project is a number": data.replace(b'"project":true', b'"project":1'),
        "project is a name": data.replace(b'"project":true', b'"project":"triage"'),
    }
    vectors: list[Vector] = [
        {"name": name, "operation": "parse", "payload": b64(each), "expect": "MALFORMED"}
        for name, each in cases.items()
    ]
    vectors[0] |= {"expect": "ok", "job_id": m.job_id(data), "subject": m.subject(data).hex()}
    write("manifest-project", "The option project; docs/spec/manifest.md", vectors)


def manifest_files() -> None:
    whole = example_manifest(identity("alice"))
    signed, part = conceal(whole, fixed("salt").hex())
    tree, names = json.loads(m.payload(signed)), [each.name for each in whole.subjects]

    def showing(files: list[str], manifest: Any = tree) -> bytes:
        return jcs.dumps(manifest | {"predicate": manifest["predicate"] | {"files": files}})

    cases = {
        "a private manifest that shows its files' names": (data := showing(names)),
        "no names": showing([]),
        "a name twice": showing([names[0], *names]),
        "a public manifest": showing(names, json.loads(m.payload(whole))),
    }
    vectors: list[Vector] = [
        {"name": name, "operation": "parse", "payload": b64(each), "expect": "MALFORMED"}
        for name, each in cases.items()
    ]
    vectors[0] |= {"expect": "ok", "job_id": m.job_id(data), "subject": m.subject(data).hex()}
    shown = {"all names": names, "a name is hidden": names[1:], "a name is invented": [*names, "zz"]}
    vectors += (
        {"name": name, "operation": "reveal", "payload": b64(showing(files)), "private": b64(part), "expect": "DIGEST"}
        for name, files in shown.items()
    )
    vectors[len(cases)] |= {"expect": "ok", "whole_sha256": m.subject(m.payload(whole)).hex()}
    write("manifest-files", "The option files; docs/spec/manifest.md", vectors)


def manifest_software() -> None:
    index, registry = "https://pypi.org/simple", "http://127.0.0.1:5000"
    options = JobOptions(packages="python-3.13", architecture="x86_64", blocks="0a" * 16, sources=(registry, index))
    data = m.payload(dataclasses.replace(example_manifest(identity("alice")), options=options))
    tree = json.loads(data)
    cases: dict[str, dict[str, object]] = {
        "stored and public software": {},
        "blocks is empty": {"blocks": ""},
        "blocks is too long": {"blocks": "0a" * 32},
        "sources is empty": {"sources": []},
        "sources is not sorted": {"sources": [index, registry]},
        "a source with a login": {"sources": ["https://a:b@pypi.org/simple"]},
        "a source that ends in a slash": {"sources": [f"{index}/"]},
        "a source that leaves its path": {"sources": [f"{index}/.."]},
        "a source that is a file": {"sources": ["file:///etc"]},
        "a source that is too long": {"sources": [f"{index}/{'a' * 65}"]},
    }
    vectors: list[Vector] = []
    for name, changes in cases.items():
        changed = jcs.dumps(tree | {"predicate": tree["predicate"] | changes})
        vectors.append({"name": name, "operation": "parse", "payload": b64(changed), "expect": "MALFORMED"})
    vectors[0] |= {"expect": "ok", "job_id": m.job_id(data), "subject": m.subject(data).hex()}
    write("manifest-software", "A manifest with stored and public software; docs/spec/software.md", vectors)


def software() -> None:
    vectors: list[Vector] = []
    for length in (1, 4080, 4081, 100_000, PLAIN_BYTES):
        block, _ = SoftwareBlock.encrypt(fixed("secret"), bytes(at % 251 for at in range(length)))
        listed = list_id(write_block_list({block.digest: block.size}))
        made = {"size": block.size, "key": block.key.hex(), "digest": block.digest.hex(), "list_id": listed}
        vectors.append({"name": f"{length} bytes", "length": length, **made})
    write("software", "Blocks whose byte i is i mod 251; docs/spec/software.md", vectors, secret=fixed("secret").hex())


def manifest_outputs() -> None:
    keys = tuple(recipient(f"seed {index}", "MLKEM768_X25519").public for index in range(2))
    options = JobOptions(outputs=OutputRequest({"tuned": "runs/model"}, keys))
    job = dataclasses.replace(example_manifest(identity("alice")), options=options)
    data = m.payload(job)
    tree = json.loads(data)
    asked = tree["predicate"]["outputs"]
    cases: dict[str, dict[str, object]] = {
        "a job with an output": {},
        "no output": {"paths": {}},
        "an absolute path": {"paths": {"tuned": "/model"}},
        "a path that leaves the folder": {"paths": {"tuned": "../model"}},
        "a name that no data set can have": {"paths": {"Tuned": "model"}},
        "no keys": {"keys": []},
    }
    vectors: list[Vector] = []
    for name, changes in cases.items():
        changed = jcs.dumps(tree | {"predicate": tree["predicate"] | {"outputs": asked | changes}})
        vectors.append({"name": name, "operation": "parse", "payload": b64(changed), "expect": "MALFORMED"})
    vectors[0] |= {"expect": "ok", "job_id": m.job_id(data), "subject": m.subject(data).hex()}
    write("manifest-outputs", "A manifest that asks for outputs; docs/spec/outputs.md", vectors)

    about = describe_output(job, m.job_id(data), "demo", "tuned", InheritedLimits(("CH",), ()))
    header = UnsignedHeader.seal(replace(about, layout="folder", body_size=4096), fixed("body key"), job)
    described = header.description
    headers = {
        "an output of the job": header,
        "another name": replace(header, description=replace(described, name="base")),
        "another job": replace(header, description=replace(described, job="a" * 26)),
        "another owner": replace(header, description=replace(described, owner="bob")),
        "another classification": replace(header, description=replace(described, classification="public")),
        "the key of a job": replace(header, description=replace(described, layout="job")),
        "another epoch": replace(header, epoch=2),
        "too few parts": replace(header, parts=1),
    }
    vectors = [{"name": name, "payload": b64(each.payload()), "expect": "WRONG_JOB"} for name, each in headers.items()]
    vectors[0] |= {"expect": "ok", "digest": header.digest, "sha256": header.sha256}
    vectors.append({"name": "not canonical", "payload": b64(header.payload() + b" "), "expect": "MALFORMED"})
    write("output-header", "Unsigned headers for the first job of manifest-outputs; docs/spec/outputs.md", vectors)


def manifest_private() -> None:
    options = JobOptions(env={"ANSATZ": "uccsd", "KEYQUORUM_ARRAY_INDEX": "7"}, version=2)
    whole = dataclasses.replace(example_manifest(identity("alice")), options=options)
    signed, part = conceal(whole, fixed("salt").hex())
    data = m.payload(signed)
    tree, inner = json.loads(data), json.loads(part)
    vectors: list[Vector] = []
    cases: dict[str, dict[str, object]] = {
        "a private manifest": {},
        "private is false": {"private": False},
        "version 1 is written": {"version": 1},
        "an unknown version": {"version": 3},
        "a public entrypoint": {"entrypoint": ["python"]},
        "public variables": {"env": {"A": "b"}},
        "public names of secrets": {"secrets": ["TOKEN"]},
        "public modes": {"executables": "a" * 64},
    }
    for name, changes in cases.items():
        changed = jcs.dumps(tree | {"predicate": tree["predicate"] | changes})
        vectors.append({"name": name, "operation": "parse", "payload": b64(changed), "expect": "MALFORMED"})
    vectors[0] |= {"expect": "ok", "job_id": m.job_id(data), "subject": m.subject(data).hex()}
    without = jcs.dumps(tree | {"subject": tree["subject"][1:]})
    vectors.append({"name": "no private part", "operation": "parse", "payload": b64(without), "expect": "MALFORMED"})

    def reveals(name: str, expect: str, given: bytes, named: bytes = b"") -> None:
        digest = hashlib.sha256(named or given).hexdigest()
        naming = data.replace(hashlib.sha256(part).hexdigest().encode(), digest.encode())
        vector = {"name": name, "operation": "reveal", "payload": b64(naming), "private": b64(given)}
        vectors.append(vector | {"expect": expect})

    reveals("its private part", "ok", part)
    vectors[-1]["whole_sha256"] = m.subject(m.payload(whole)).hex()
    reveals("another private part", "DIGEST", part.replace(b"uccsd", b"other"), part)
    reveals("a part that is not canonical", "MALFORMED", part + b" ")
    file = inner["subject"][0]
    wrong: dict[str, dict[str, object]] = {
        "a short salt": {"salt": "00"},
        "an unknown member": {"egress": []},
        "no entrypoint": {"entrypoint": []},
        "a reserved variable": {"env": {"KEYQUORUM_OUTPUT": "/"}},
        "a file outside the folder": {"subject": [file | {"name": "../main.py"}]},
        "a public file once more": {"subject": [file | {"name": "data/h2.json"}]},
    }
    for name, changes in wrong.items():
        reveals(name, "MALFORMED", jcs.dumps(inner | changes))
    write("manifest-private", "Private manifests; docs/spec/manifest.md", vectors)


def key_request_job() -> None:
    owner, one_time = identity("alice"), recipient("one time", "MLKEM768_X25519").public
    job = dataclasses.replace(example_manifest(owner), options=JobOptions(version=2))
    data = m.payload(job)
    request = k.job_request(job, m.job_id(data), one_time, NOW, "0f" * 16)
    good = request.sign(owner)
    cases = {
        "a request for a job's key": (good, NOW, "ok"),
        "none": (b"", NOW, "RECIPIENT"),
        "signed by another": (request.sign(identity("mallory")), NOW, "SIGNATURE"),
        "for another job": (dataclasses.replace(request, name="a" * 26).sign(owner), NOW, "WRONG_JOB"),
        "for data": (dataclasses.replace(request, purpose="data").sign(owner), NOW, "WRONG_JOB"),
        "for longer": (dataclasses.replace(request, not_after=NOW + 601).sign(owner), NOW, "WRONG_JOB"),
        "too early": (good, NOW - 121, "NOT_YET_VALID"),
        "expired": (good, NOW + 600, "EXPIRED"),
    }
    vectors: list[Vector] = [
        {"name": name, "envelope": b64(envelope), "now": now, "expect": expect}
        for name, (envelope, now, expect) in cases.items()
    ]
    vectors[0]["payload"] = b64(request.payload())
    write("key-request-job", "Requests for a job's key; docs/spec/key-request.md", vectors, manifest=b64(data))


def example_provenance() -> ProvenanceStatement:
    return ProvenanceStatement(
        pipeline_sha256="11" * 32,
        inputs=("22" * 32, "33" * 32),
        output_sha256=hashlib.sha256(b"file").hexdigest(),
        columns_in=("age", "name", "zip"),
        columns_out=("age", "zip3"),
        rows_in=1000,
        rows_out=1000,
        tool="keyquorum 0.1.0",
        epsilon_micro=500_000,
        issued_at=NOW - 3600,
    )


def manifest() -> None:
    owner, stranger = identity("alice"), identity("mallory")
    job = example_manifest(owner)
    data, envelope = m.payload(job), m.sign_manifest(job, owner)
    tree = json.loads(data)
    vectors: list[Vector] = []

    def parses(name: str, payload: bytes, expect: str) -> None:
        vectors.append({"name": name, "operation": "parse", "payload": b64(payload), "expect": expect})

    def with_(expect: str, name: str, **changes: Any) -> None:
        changed = {**tree, "predicate": {**tree["predicate"], **changes}}
        parses(name, json.dumps(changed, sort_keys=True, separators=(",", ":"), ensure_ascii=False).encode(), expect)

    def subjects(name: str, *names: str, digest: str = "00" * 32) -> None:
        items = [{"name": n, "digest": {"sha256": digest}} for n in names]
        changed = {**tree, "subject": items, "predicate": {**tree["predicate"], "provenance": []}}
        parses(name, json.dumps(changed, sort_keys=True, separators=(",", ":")).encode(), "MALFORMED")

    def opens(name: str, blob: bytes, expect: str, by: Identity = owner, **more: Any) -> None:
        vector = {"name": name, "operation": "open", "owner": b64(by.public.to_bytes()), "envelope": b64(blob)}
        vectors.append(vector | {"expect": expect} | more)

    parses("a manifest", data, "ok")
    vectors[-1] |= {"job_id": m.job_id(data), "subject": m.subject(data).hex()}
    with_("ok", "an export control class", export_control="5A002")
    with_("ok", "neither purpose nor provenance", purposes=[], provenance=[])
    with_("ok", "variables, secrets and egress", env={"A": ""}, secrets=["TOKEN"], egress=["qpu.example:443"])
    with_("ok", "packages and packs", packages="python-3.11", architecture="x86_64", packed=True)
    with_("ok", "an image", image="sha256:" + "ab" * 32, architecture="aarch64")
    with_("MALFORMED", "an empty option", egress=[])
    with_("MALFORMED", "a false option", packed=False)
    with_("MALFORMED", "a reserved variable", env={"KEYQUORUM_OUTPUT": "/"})
    with_("MALFORMED", "a path as a secret's name", secrets=["../A"])
    with_("MALFORMED", "egress to an address", egress=["192.0.2.1:443"])
    with_("MALFORMED", "egress with a wildcard", egress=["*.example:443"])
    with_("MALFORMED", "egress to port 65536", egress=["qpu.example:65536"])
    with_("MALFORMED", "an image by its tag", image="python:3.12")
    with_("MALFORMED", "purposes out of order", purposes=["research", "chemistry"])
    with_("MALFORMED", "purpose twice", purposes=["research", "research"])
    with_("MALFORMED", "bad purpose", purposes=["Research"])
    with_("MALFORMED", "17 purposes", purposes=sorted(f"p{i}" for i in range(17)))
    entry = tree["predicate"]["provenance"][0]
    with_("MALFORMED", "provenance of no subject", provenance=[{**entry, "subject": "other"}])
    with_("MALFORMED", "provenance twice", provenance=[entry, entry])
    with_("MALFORMED", "provenance entry: unknown member", provenance=[{**entry, "rows": 7}])
    with_("MALFORMED", "provenance entry: columns out of order", provenance=[{**entry, "columns": ["zip3", "age"]}])
    with_("MALFORMED", "provenance entry: epsilon below zero", provenance=[{**entry, "epsilon_micro": -1}])
    with_("MALFORMED", "provenance entry: pipeline in capitals", provenance=[{**entry, "pipeline_sha256": "AB" * 32}])
    with_("MALFORMED", "unknown member", surprise=1)
    parses("unknown member of the statement", data[:-1] + b',"x":1}', "MALFORMED")
    parses("duplicate member", data.replace(b'"epoch":1,', b'"epoch":1,"epoch":1,'), "MALFORMED")
    parses("member missing", data.replace(b'"epoch":1,', b""), "MALFORMED")
    parses("another predicate type", data.replace(b"job-manifest:v1", b"job-manifest:v2"), "MALFORMED")
    parses("another statement type", data.replace(b"Statement/v1", b"Statement/v0"), "MALFORMED")
    parses("whitespace", data.replace(b":1,", b": 1,", 1), "MALFORMED")
    parses("needless escape", data.replace(b"internal", b"\\u0069nternal"), "MALFORMED")
    parses("a float", data.replace(b'"epoch":1,', b'"epoch":1.0,'), "MALFORMED")
    parses("minus zero", data.replace(b'"gpus":0', b'"gpus":-0'), "MALFORMED")
    parses("integer beyond 2^53", data.replace(b'"epoch":1,', b'"epoch":9007199254740992,'), "MALFORMED")
    parses("truncated", data[:-1], "MALFORMED")
    parses("trailing newline", data + b"\n", "MALFORMED")
    subjects("no subject")
    subjects("subjects out of order", "b", "a")
    subjects("subject twice", "a", "a")
    subjects("file and folder", "a", "a/b")
    subjects("absolute name", "/etc/passwd")
    subjects("parent folder", "a/../../b")
    subjects("dot part", "./a")
    subjects("empty part", "a//b")
    subjects("backslash", "a\\b")
    subjects("control character", "a\u0007b")
    subjects("lone surrogate", "a\ud800b")
    subjects("name too long", "a" * 256)
    subjects("digest in capitals", "a", digest="AB" * 32)
    subjects("digest too short", "a", digest="ab" * 31)
    with_("MALFORMED", "bad region", regions=["Europe"])
    with_("MALFORMED", "no region", regions=[])
    with_("MALFORMED", "regions out of order", regions=["eu-central-1", "CH"])
    with_("MALFORMED", "region twice", regions=["CH", "CH"])
    with_("MALFORMED", "unknown evidence type", evidence_types=["sgx"])
    with_("MALFORMED", "no evidence type", evidence_types=[])
    with_("MALFORMED", "classification in capitals", classification="Internal")
    with_("MALFORMED", "bad key id", key_id="../key")
    with_("MALFORMED", "bad owner name", owner="Alice")
    with_("MALFORMED", "no entrypoint", entrypoint=[])
    with_("MALFORMED", "entrypoint with NUL", entrypoint=["a\0b"])
    with_("MALFORMED", "65 arguments", entrypoint=["a"] * 65)
    with_("MALFORMED", "no CPU", resources={**tree["predicate"]["resources"], "cpus": 0})
    with_("MALFORMED", "unknown resource", resources={**tree["predicate"]["resources"], "tpus": 1})
    with_("MALFORMED", "window ends before it begins", not_after=NOW)
    with_("MALFORMED", "window of more than 30 days", not_after=NOW + m.MAX_LIFETIME + 1)
    with_("MALFORMED", "issued after its end", issued_at=NOW + 86400)
    with_("MALFORMED", "owner identity truncated", owner_identity=b64(owner.public.to_bytes()[:-1]))
    with_("UNSUPPORTED", "owner HPKE key of unknown suite", owner_hpke=b64(b"\x00\x03FOO" + bytes(1216)))
    opens("signed by its owner", envelope, "ok")
    opens("signed by another", sign(stranger, m.MANIFEST_TYPE, data), "SIGNATURE")
    opens("names another owner", sign(stranger, m.MANIFEST_TYPE, data), "UNKNOWN_OWNER", by=stranger)
    opens("one byte changed", edited(envelope, payload=b64(data.replace(b'"epoch":1', b'"epoch":2'))), "SIGNATURE")
    opens("signed as another type", sign(owner, m.OPENING_TYPE, data), "MALFORMED")
    for name, now, expect in (
        ("window not begun", NOW - 1, "NOT_YET_VALID"),
        ("window begins", NOW, "ok"),
        ("window's last second", NOW + 86399, "ok"),
        ("window over", NOW + 86400, "EXPIRED"),
    ):
        opens(name, envelope, expect, now=now)
    opening = m.KeyCommitment(m.job_id(data), "0f" * 16, "ab" * 32, 4096, True)
    result = m.ResultStatement(
        job_id=m.job_id(data),
        worker=stranger.public.fingerprint,
        exit_code=0,
        outcome="completed",
        reason="",
        artifacts={"result": m.ArtifactDigest("cd" * 32, 1234), "log": m.ArtifactDigest("ef" * 32, 99)},
        started_at=NOW,
        finished_at=NOW + 5,
    )
    for kind, by, blob, statement in (
        ("opening", owner, opening.sign(owner), opening.payload()),
        ("result", stranger, m.sign_result(result, stranger), result.payload()),
    ):

        def states(name: str, what: bytes, expect: str, job_id: str = "", k: str = kind, i: Identity = by) -> None:
            vector = {"name": f"{k}: {name}", "operation": f"open_{k}", "signer": b64(i.public.to_bytes())}
            vectors.append(vector | {"job_id": job_id or m.job_id(data), "envelope": b64(what), "expect": expect})

        kind_type = m.OPENING_TYPE if kind == "opening" else m.RESULT_TYPE
        states("valid", blob, "ok")
        vectors[-1]["payload"] = b64(statement)
        states("another job", blob, "WRONG_JOB", job_id="a" * 26)
        states("one byte changed", edited(blob, payload=b64(flip(statement, 30))), "SIGNATURE")
        states("unknown member", sign(by, kind_type, statement[:-1] + b',"x":1}'), "MALFORMED")
        states("not canonical", sign(by, kind_type, statement + b" "), "MALFORMED")
    first = {"against": ["no-1"], "key_check": "0f" * 16, "wrapped": "12" * 32}
    second = {"against": ["ch-1"], "key_check": "1e" * 16, "wrapped": "34" * 32}
    for name, label, changes, expect in (
        ("candidates", OPENING_TYPE_2, {}, "ok"),
        ("candidates in version 1", m.OPENING_TYPE, {}, "MALFORMED"),
        ("candidates of a confirmed key", OPENING_TYPE_2, {"confirmed": True}, "MALFORMED"),
        ("one candidate", OPENING_TYPE_2, {"candidates": [first]}, "MALFORMED"),
        ("a candidate twice", OPENING_TYPE_2, {"candidates": [first, first]}, "MALFORMED"),
        ("the job's key is not the first candidate", OPENING_TYPE_2, {"candidates": [second, first]}, "MALFORMED"),
    ):
        disputed = json.loads(opening.payload()) | {"confirmed": False, "candidates": [first, second]} | changes
        vectors.append(
            {"name": f"opening: {name}", "operation": "open_opening", "signer": b64(owner.public.to_bytes()),
             "job_id": m.job_id(data), "envelope": b64(sign(owner, label, rfc8785.dumps(disputed))), "expect": expect}
            | ({"payload": b64(rfc8785.dumps(disputed))} if expect == "ok" else {}))  # fmt: skip
    forged = sign(owner, m.RESULT_TYPE, result.payload())
    vectors.append(
        {"name": "result: names another signing key", "operation": "open_result", "job_id": m.job_id(data),
         "signer": b64(owner.public.to_bytes()), "envelope": b64(forged), "expect": "DIGEST"})  # fmt: skip
    prepared = example_provenance()
    signed = prepared.sign(owner)

    def provenance(name: str, blob: bytes, expect: str, by: Identity = owner) -> None:
        vector = {"name": name, "operation": "open_provenance", "signer": b64(by.public.to_bytes())}
        vector |= {"envelope": b64(blob), "expect": expect}
        vectors.append(vector | ({"payload": b64(prepared.payload())} if expect == "ok" else {}))

    def restated(**changes: Any) -> bytes:
        members = {**json.loads(prepared.payload()), **changes}
        return sign(owner, PROVENANCE_TYPE, json.dumps(members, sort_keys=True, separators=(",", ":")).encode())

    provenance("provenance: valid", signed, "ok")
    provenance("provenance: signed by another", signed, "SIGNATURE", by=stranger)
    provenance("provenance: unknown member", restated(rows=7), "MALFORMED")
    provenance("provenance: no inputs", restated(inputs=[]), "MALFORMED")
    provenance("provenance: inputs out of order", restated(inputs=["33" * 32, "22" * 32]), "MALFORMED")
    provenance("provenance: no tool", restated(tool=""), "MALFORMED")
    provenance("provenance: rows are text", restated(rows_out="7"), "MALFORMED")
    provenance("provenance: columns twice", restated(columns_out=["age", "age"]), "MALFORMED")
    write("manifest", "Manifests, openings, result and provenance statements; docs/spec/manifest.md", vectors)


def release() -> None:
    vectors: list[Vector] = []
    custodian, stranger = identity("custodian ch-1"), identity("mallory")
    subject, answer_key = fixed("subject"), Ed25519PrivateKey.from_private_bytes(fixed("answer key"))
    leaf = r.ReleaseEntry(
        "abcdefghijklmnopqrstuvwxyz", subject.hex(), "11" * 32, "22" * 32, "chem-2027", 1, NOW, "worker"
    )
    data = leaf.to_bytes()

    def leaves(name: str, blob: bytes, expect: str) -> None:
        vectors.append({"name": f"leaf: {name}", "operation": "leaf", "leaf": b64(blob), "expect": expect})

    owner = r.ReleaseEntry(
        leaf.job_id, subject.hex(), "11" * 32, r.ReleaseEntry.NO_EVIDENCE, "chem-2027", 1, NOW, "owner"
    ).to_bytes()
    for name, blob in (("for a worker", data), ("for the owner", owner)):
        leaves(name, blob, "ok")
        vectors[-1]["hash"] = r.ReleaseEntry.parse(blob).hash().hex()
    leaves("with egress", data.replace(b'"epoch"', b'"egress":["qpu.example:443"],"epoch"'), "ok")
    vectors[-1]["hash"] = dataclasses.replace(leaf, egress=("qpu.example:443",)).hash().hex()
    leaves("empty egress", data.replace(b'"epoch"', b'"egress":[],"epoch"'), "LEAF")
    leaves("egress without a port", data.replace(b'"epoch"', b'"egress":["qpu.example"],"epoch"'), "LEAF")
    leaves("owner with evidence", data.replace(b'"worker"', b'"owner"'), "LEAF")
    leaves("worker without evidence", owner.replace(b'"owner"', b'"worker"'), "LEAF")
    leaves("another recipient", data.replace(b'"worker"', b'"friend"'), "LEAF")
    leaves("another type", data.replace(b"release.intent", b"job.submitted"), "LEAF")
    leaves("unknown member", data[:-1] + b',"x":1}', "MALFORMED")
    leaves("duplicate member", data[:-1] + b',"epoch":1}', "MALFORMED")
    leaves("member missing", data.replace(b'"epoch":1,', b""), "MALFORMED")
    leaves("members out of order", b'{"time":1800000000,' + data[1:].replace(b'"time":1800000000,', b""), "LEAF")
    leaves("whitespace", data + b" ", "LEAF")
    leaves("digest in capitals", data.replace(b"11" * 32, b"AB" * 32), "MALFORMED")
    leaves("bad job id", data.replace(b"abcdef", b"ABCDEF"), "MALFORMED")
    leaves("negative epoch", data.replace(b'"epoch":1', b'"epoch":-1'), "MALFORMED")
    leaves("truncated", data[:-1], "MALFORMED")

    public = recipient("worker", "MLKEM768_X25519").public
    info = r.share_info(leaf.hash(), "ch-1", public).hex()
    fields: Vector = {"leaf_hash": leaf.hash().hex(), "custodian": "ch-1", "recipient": b64(public), "expect": "ok"}
    vectors.append({"name": "share info", "operation": "share_info", **fields, "info": info})
    values = {0: fixed("contribution 0"), 2: fixed("contribution 2")}

    def share(name: str, plaintext: bytes, expect: str, indices: tuple[int, ...] = (0, 2), **terms: int) -> None:
        fields: Vector = {"plaintext": plaintext.hex(), "indices": list(indices), "expect": expect}
        vectors.append(
            {"name": f"share: {name}", "operation": "share", **fields, **({"terms": terms} if terms else {})}
        )

    plaintext = r.encode_share(values, r.LeaseTerms(3600, 1800))
    share("a worker's", plaintext, "ok", lease_seconds=3600, reattest_seconds=1800)
    share("an owner's", r.encode_share(values, r.NO_LEASE), "ok", lease_seconds=0, reattest_seconds=0)
    share("without terms", plaintext[8:], "MALFORMED")
    share("a lease under 5 s", bytes([0, 0, 0, 4, 0, 0, 0, 1]) + plaintext[8:], "MALFORMED")
    share("a lease over 7 days", (604801).to_bytes(4, "big") + plaintext[4:], "MALFORMED")
    share("attested anew after the lease", plaintext[:4] + (3601).to_bytes(4, "big") + plaintext[8:], "MALFORMED")
    share("a lease that is never renewed", plaintext[:4] + bytes(4) + plaintext[8:], "MALFORMED")
    share("other seeds", plaintext, "MALFORMED", (0, 1))
    share("trailing byte", plaintext + b"\0", "MALFORMED")
    share("empty", b"", "MALFORMED")

    boot, number = fixed("boot secret"), NOW // 30
    nonce = r.make_nonce(boot, number)
    fields = {"boot_secret": boot.hex(), "window": number, "nonce": nonce.hex(), "expect": "ok"}
    vectors.append({"name": "nonce", "operation": "nonce", **fields})
    nonces = {"us-1": fixed("nonce us-1"), "ch-1": nonce, "de-1": fixed("nonce de-1")}
    fields = {"nonces": {k: v.hex() for k, v in nonces.items()}, "challenge": r.challenge(nonces).hex(), "expect": "ok"}
    vectors.append({"name": "challenge", "operation": "challenge", **fields})

    window = r.make_window("demo", "ch-1", number, boot, answer_key.public_key().public_bytes_raw())
    statement, envelope = window.payload(), window.sign(custodian)

    def windows(name: str, blob: bytes, expect: str, now: int = NOW, by: str = "ch-1", cluster: str = "demo") -> None:
        vector: Vector = {
            "name": f"window: {name}",
            "operation": "window",
            "identity": b64(custodian.public.to_bytes()),
        }
        vector |= {"custodian": by, "cluster": cluster, "now": now, "skew": 30, "envelope": b64(blob), "expect": expect}
        vectors.append(vector | ({"payload": b64(statement)} if expect == "ok" else {}))

    windows("current", envelope, "ok")
    windows("next window", envelope, "ok", now=NOW + 59)
    windows("within the skew", envelope, "ok", now=NOW - 30)
    windows("too late", envelope, "STALE", now=NOW + 90)
    windows("too early", envelope, "STALE", now=NOW - 31)
    windows("of another custodian", envelope, "UNKNOWN_CUSTODIAN", by="de-1")
    windows("of another cluster", envelope, "UNKNOWN_CUSTODIAN", cluster="prod")
    windows("signed by another", window.sign(stranger), "SIGNATURE")
    windows("one bit of the nonce", edited(envelope, payload=b64(statement.replace(b'"nonce":"', b'"nonce":"0')[:-1])),
            "SIGNATURE")  # fmt: skip
    longer = statement.replace(str(NOW + 60).encode(), str(NOW + 3600).encode())
    windows("lives longer than two windows", sign(custodian, r.WINDOW_TYPE, longer), "MALFORMED")
    weak = statement.replace(window.answer_key.encode(), b"01" + b"00" * 31)
    windows("small-order answer key", sign(custodian, r.WINDOW_TYPE, weak), "MALFORMED")
    windows("unknown member", sign(custodian, r.WINDOW_TYPE, statement[:-1] + b',"x":1}'), "MALFORMED")
    windows("not canonical", sign(custodian, r.WINDOW_TYPE, statement + b" "), "MALFORMED")

    sealed = fixed("sealed", 100)
    good = r.sign_answer(answer_key, subject, leaf.hash(), "ch-1", "chem-2027", 1, number, sealed)
    fields = {"subject": subject.hex(), "leaf_hash": leaf.hash().hex(), "key_id": "chem-2027", "epoch": 1}

    def answers(name: str, expect: str, answer: dict[str, Any] | None = None, **expected: Any) -> None:
        claim = {"custodian": "ch-1", "key_id": "chem-2027", "epoch": 1, "window": number, "sealed": b64(sealed)}
        claim |= {"signature": good.signature.hex()} | (answer or {})
        vector = {"name": f"answer: {name}", "operation": "answer", "window": b64(statement), "answer": claim}
        vectors.append(vector | fields | expected | {"expect": expect})

    answers("valid", "ok")
    message = r.answer_message(subject, leaf.hash(), "ch-1", "chem-2027", 1, number, sealed)
    vectors[-1]["message"] = b64(message)
    answers("another custodian", "UNKNOWN_CUSTODIAN", {"custodian": "de-1"})
    answers("another window", "STALE", {"window": number + 1})
    answers("another key", "UNKNOWN_KEY", {"key_id": "chem-2028"})
    answers("another epoch", "EPOCH", {"epoch": 2})
    answers("asked for another epoch", "EPOCH", epoch=2)
    answers("another leaf", "SIGNATURE", leaf_hash="00" * 32)
    answers("another job", "SIGNATURE", subject="00" * 32)
    answers("one bit of the ciphertext", "SIGNATURE", {"sealed": b64(flip(sealed, 50))})
    answers("ciphertext truncated", "SIGNATURE", {"sealed": b64(sealed[:-1])})
    answers("one bit of R", "SIGNATURE", {"signature": flip(good.signature, 1).hex()})
    answers("one bit of S", "SIGNATURE", {"signature": flip(good.signature, 33).hex()})
    order = 2**252 + 27742317777372353535851937790883648493
    s = int.from_bytes(good.signature[32:], "little") + order
    answers("S not reduced", "SIGNATURE", {"signature": (good.signature[:32] + s.to_bytes(32, "little")).hex()})
    answers("signature truncated", "SIGNATURE", {"signature": good.signature[:-1].hex()})
    answers("no signature", "SIGNATURE", {"signature": ""})
    other = Ed25519PrivateKey.from_private_bytes(fixed("another answer key")).sign(message)
    answers("another answer key", "SIGNATURE", {"signature": other.hex()})
    write("release", "Leaves, windows, nonces, challenges and answers; docs/spec/release.md", vectors)


def key_request() -> None:
    owner, stranger = identity("alice"), identity("mallory")
    request = k.KeyRequest(
        key_id="chem-2027",
        epoch=3,
        purpose="tokenize",
        name="patients",
        classification="personal",
        export_control="",
        owner="alice",
        owner_identity=owner.public,
        owner_hpke=recipient("alice", "MLKEM768_X25519").public,
        not_before=NOW,
        not_after=NOW + 600,
        issued_at=NOW + 5,
        nonce="0f" * 16,
    )
    data, envelope = request.payload(), k.sign_key_request(request, owner)
    tree = json.loads(data)
    vectors: list[Vector] = []

    def parses(name: str, payload: bytes, expect: str, **more: Any) -> None:
        vectors.append({"name": name, "operation": "parse", "payload": b64(payload), "expect": expect} | more)

    def with_(title: str, expect: str = "MALFORMED", **changes: Any) -> None:
        parses(title, rfc8785.dumps({**tree, **changes}), expect)

    def opens(name: str, blob: bytes, expect: str, by: Identity = owner, **more: Any) -> None:
        vector = {"name": name, "operation": "open", "owner": b64(by.public.to_bytes()), "envelope": b64(blob)}
        vectors.append(vector | {"expect": expect} | more)

    parses("a key request", data, "ok", job_id=m.job_id(data), context=request.context().hex())
    other = replace(request, purpose="data")
    parses("purpose data", other.payload(), "ok", job_id=m.job_id(other.payload()), context=other.context().hex())
    with_("of another owner's name", "ok", owner="bob")
    vectors[-1]["context"] = k.KeyRequest.parse(rfc8785.dumps({**tree, "owner": "bob"})).context().hex()
    with_("a job's purpose", purpose="job")
    with_("an unknown purpose", purpose="bundle")
    with_("a purpose in capitals", purpose="Tokenize")
    with_("no name", name="")
    with_("a name with a slash", name="a/b")
    with_("no classification", classification="")
    with_("longer than a day", not_after=NOW + 86401)
    with_("ends before it begins", not_after=NOW)
    with_("issued after its end", issued_at=NOW + 600)
    with_("a negative epoch", epoch=-1)
    with_("a short nonce", nonce="0f")
    with_("an unknown member", regions=[])
    parses("a member is missing", data.replace(b'"name":"patients",', b""), "MALFORMED")
    parses("a member twice", data.replace(b'"epoch":3', b'"epoch":3,"epoch":3'), "MALFORMED")
    parses("not canonical", data + b" ", "MALFORMED")
    opens("signed", envelope, "ok")
    opens("in time", envelope, "ok", now=NOW + 599)
    opens("too early", envelope, "NOT_YET_VALID", now=NOW - 1)
    opens("expired", envelope, "EXPIRED", now=NOW + 600)
    opens("signed by another", envelope, "SIGNATURE", by=stranger)
    opens("names another identity", sign(stranger, k.KEY_REQUEST_TYPE, data), "UNKNOWN_OWNER", by=stranger)
    opens("as a manifest", sign(owner, m.MANIFEST_TYPE, data), "MALFORMED")
    opens("one byte changed", edited(envelope, payload=b64(data.replace(b"patients", b"patientz"))), "SIGNATURE")
    fresh = rfc8785.dumps({**tree, "new_data": True})
    parses("for new data", fresh, "ok", job_id=m.job_id(fresh), context=request.context().hex())
    with_("new_data is false", new_data=False)
    with_("new_data is a number", new_data=1)
    opens("for new data, signed", sign(owner, k.KEY_REQUEST_TYPE_2, fresh), "ok")
    opens("for new data, as version 1", sign(owner, k.KEY_REQUEST_TYPE, fresh), "MALFORMED")
    opens("not for new data, as version 2", sign(owner, k.KEY_REQUEST_TYPE_2, data), "MALFORMED")
    write("key-request", "Key requests; docs/spec/key-request.md", vectors)


def telemetry() -> None:
    worker, other = identity("worker"), identity("mallory")
    maker, key, job = worker.public.to_bytes(), fixed("telemetry key"), "abcdefghijklmnopqrstuvwxyz"
    records = (
        t.TelemetryEvent(NOW, "key-released", {"custodians": 3, "lease_seconds": 3600}),
        t.TelemetryEvent(NOW + 10, "usage", {"memory_bytes": 1 << 30, "seconds": 10}),
    )
    content = t.seal_records(key, records, job, maker, 0)
    digest = hashlib.sha256(content).hexdigest()
    members: dict[str, Any] = {
        "job_id": job,
        "worker": t.worker_digest(worker.public),
        "sequence": 0,
        "previous_sha256": t.NO_BATCH,
        "first_at": NOW,
        "last_at": NOW + 10,
        "records": 2,
        "content_sha256": digest,
        "content_size": len(content),
        "last": False,
        "reason": "",
    }
    first = t.Batch(**members)
    envelope = t.sign_batch(first, worker)
    vectors: list[Vector] = []

    def batch(name: str, envelope: bytes, expect: str, payload: bytes = b"", **changes: str) -> None:
        fields: Vector = {"job": job, "signer": b64(maker), "envelope": b64(envelope), **changes}
        result = {"payload": b64(payload)} if expect == "ok" else {}
        vectors.append({"name": name, "operation": "batch", **fields, "expect": expect, **result})

    batch("first", envelope, "ok", first.payload())
    after = {**members, "sequence": 1, "previous_sha256": hashlib.sha256(envelope).hexdigest()}
    last = t.Batch(**{**after, "last": True, "reason": "LEASE"})
    batch("last, the lease is over", t.sign_batch(last, worker), "ok", last.payload())
    batch("another job", envelope, "WRONG_JOB", job="b" * 26)
    batch("another signer", envelope, "SIGNATURE", signer=b64(other.public.to_bytes()))

    def signed(name: str, expect: str, **changes: Any) -> None:
        batch(name, sign(worker, t.TELEMETRY_TYPE, rfc8785.dumps({**members, **changes})), expect)

    signed("names another key", "DIGEST", worker=t.worker_digest(other.public))
    signed("first with one before it", "MALFORMED", previous_sha256="11" * 32)
    signed("second with none before it", "MALFORMED", sequence=1)
    signed("too far", "MALFORMED", sequence=4096, previous_sha256="11" * 32)
    signed("a reason that is not the last's", "MALFORMED", reason="LEASE")
    signed("no records", "MALFORMED", records=0)
    signed("too many records", "MALFORMED", records=257)
    signed("too large", "MALFORMED", content_size=262145)
    signed("ends before it begins", "MALFORMED", last_at=NOW - 1)
    signed("another member", "MALFORMED", region="CH")
    batch("not canonical", sign(worker, t.TELEMETRY_TYPE, b" " + first.payload()), "MALFORMED")
    batch("another type", sign(worker, m.RESULT_TYPE, first.payload()), "MALFORMED")

    def opened(name: str, content: bytes, expect: str, changed: bytes = first.payload(), using: bytes = key) -> None:
        fields: Vector = {"content": content.hex(), "key": using.hex(), "signer": b64(maker), "payload": b64(changed)}
        plain = b"".join(record.to_bytes() + b"\n" for record in records)
        result = {"plaintext_sha256": hashlib.sha256(plain).hexdigest()} if expect == "ok" else {}
        vectors.append({"name": f"records: {name}", "operation": "records", **fields, "expect": expect, **result})

    opened("good", content, "ok")
    opened("a bit flipped", flip(content, 60), "DIGEST")
    opened("truncated", content[:-1], "DIGEST")
    opened("another key", content, "ARTIFACT", using=fixed("another key"))
    opened("of another batch", content, "ARTIFACT", t.Batch(**after).payload())
    opened("fewer than named", content, "MALFORMED", t.Batch(**{**members, "records": 3}).payload())
    write("telemetry", "docs/spec/telemetry.md", vectors)


if __name__ == "__main__":
    make_named(
        manifest,
        manifest_blake3,
        manifest_files,
        manifest_gpus,
        manifest_options,
        manifest_outputs,
        manifest_project,
        manifest_software,
        software,
        manifest_private,
        key_request_job,
        release,
        key_request,
        telemetry,
    )
