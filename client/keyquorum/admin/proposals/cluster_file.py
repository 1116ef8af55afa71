"""The settings in cluster.yaml. :mod:`keyquorum.admin.proposals.declaration` checks how they fit together.

The quorum, the workers and the issuers are only described here. The parsers of the roster, the inventory and the list
of issuers check them later.
"""

from __future__ import annotations

from typing import Annotated, Final

from keyquorum_core.encoding.setting_fields import (
    INTEGER,
    LIST,
    NOTHING,
    NUMBER,
    TABLE,
    TEXT,
    TEXTS,
    ManualTable,
    SettingsTable,
    by_name,
    either,
    integer,
    path_text,
    section,
    table,
    text,
    texts,
)
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.joining.pools import MAX_REPLICAS

_PHRASE: Final = either(TEXT, NOTHING)
_RULES: Final = ManualTable("rules")


class _Operators(SettingsTable):
    NAME: Annotated[str | None, _PHRASE]
    """The operator's fingerprint phrase; nothing for one who keeps the present keys."""


class _Custodians(SettingsTable):
    NAME: Annotated[str | None, _PHRASE]
    """The custodian's fingerprint phrase, or nothing."""


class _Issuer(SettingsTable):
    url: Annotated[str, TEXT] = ""
    """An issuer of [workloads' tokens](../guides/owner/workloads.md). Default: unchanged."""
    keys: Annotated[object, either(path_text(), LIST)] = None
    """Its public keys: a file with its key set, or the list of keys. Default: unchanged."""
    fetcher: Annotated[str, TEXT] = ""
    """In place of ``keys``: the public key file or the fingerprint of the
    [fetcher](../guides/owner/workloads.md#follow-an-issuers-rotations) that signs them. Default: unchanged."""


class WorkerEntry(SettingsTable):
    """The table of one worker."""

    words: Annotated[str | None, _PHRASE] = None
    """The fingerprint phrase."""
    region: Annotated[str, TEXT] = ""
    """Where the machine stands. Custodians believe this, and not the worker. Default: the only one in ``regions``."""
    provider: Annotated[str, TEXT] = "unknown"
    """Who runs the machine; for policies and audits."""
    model: Annotated[str, TEXT] = "unknown"
    """The machine's type; for policies and audits."""
    owner: Annotated[str, TEXT] = "unknown"
    """Whose property the machine is; for policies and audits."""
    hardware: Annotated[object, TABLE] = None
    """Lists of [identities](../spec/evidence.md#inventory) by type, such as ``nvidia-gpu: [SERIAL]``. Default: the
    SEV-SNP and Nitro identities that the worker reports."""
    inspection: Annotated[object, TABLE] = None
    """Who [inspected](../concepts/physical-access.md) the machine and when: ``{by: Example Audit AG, date:
    "2026-11-03"}``."""
    replicas: Annotated[int | None, integer(0, MAX_REPLICAS)] = None
    """Makes the worker a [pool](../guides/worker/pools.md) with so many replicas. Default: no pool."""


class _Workers(SettingsTable):
    NAME: Annotated[object, either(TEXT, NOTHING, TABLE).with_settings(lambda: WorkerEntry)]
    """The worker's fingerprint phrase, or nothing, or a table with the following fields. Default: unchanged."""


class _Rule(SettingsTable):
    at_least: Annotated[int | None, INTEGER] = None
    """So many custodians."""
    of: Annotated[object, TEXTS] = None
    """Counts only these custodians for ``at_least``. Default: all."""
    jurisdictions: Annotated[int | None, INTEGER] = None
    """Custodians from so many countries."""
    include: Annotated[object, either(TABLE, LIST)] = None
    """``{jurisdiction: CH}`` or ``{custodian: ch-1}`` must take part; or a list of these."""
    all_of: Annotated[object, LIST] = None
    """Every rule of this list."""
    any_of: Annotated[object, LIST] = None
    """At least one rule of this list."""


class ClusterFile(SettingsTable):
    """The top level of the file."""

    cluster: Annotated[str, TEXT]
    """The cluster's name."""
    coordinator: Annotated[str, TEXT]
    """The coordinator's fingerprint phrase."""
    operators: Annotated[Fields, section(_Operators)]
    """Who signs for the cluster."""
    operator_threshold: Annotated[object, INTEGER.read_by(Fields.raw)] = None
    """How many operators must sign a change. Default: more than half."""
    custodians: Annotated[Fields, section(_Custodians)]
    """Who holds the seeds."""
    addresses: Annotated[Fields | None, by_name(TEXT, Fields.object)] = None
    """The [new address](../guides/setup/networks.md) of a custodian that has moved: host:port, or ``none``. Default:
    unchanged."""
    owners: Annotated[Fields | None, by_name(_PHRASE, Fields.object)] = None
    """The owner's fingerprint phrase, or nothing. Default: unchanged."""
    issuers: Annotated[dict[str, object] | None, by_name(table(_Issuer), Fields.object).then(Fields.rest)] = None
    workers: Annotated[Fields | None, section(_Workers), ManualTable("workers")] = None
    quorum: Annotated[object, either(INTEGER, TABLE).with_settings(lambda: _Rule), _RULES]
    """How many custodians can release a key, or a rule with the following fields. A quorum must meet all of them."""
    classifications: Annotated[object, either(TEXTS, TABLE, path_text()), _RULES] = ""
    """The kinds of data: a list of names; or each name with its [controls](../guides/operator/policy.md), as in the
    example; or the name or path of policies. Default: unchanged."""
    regions: Annotated[tuple[str, ...], texts(256, min_items=1), _RULES] = ()
    """The regions of each classification that names none. It cannot be used with the name or path of policies. Default:
    no limit."""
    evidence: Annotated[object, either(path_text(), TABLE), _RULES] = ""
    """The accepted hardware and images: [reference values](../spec/evidence.md#reference-values), or their path.
    ``development`` accepts simulated chips, which protect nothing. An empty table changes nothing. Default:
    unchanged."""
    log_url: Annotated[str | None, text(2048), _RULES] = None
    """A new URL for the ledger's readers. Default: unchanged."""
    # YAML reads 0.4 as a number.
    oldest_release: Annotated[str | None, either(TEXT, NUMBER).then(str), _RULES] = None
    """The minimum cluster version: ``0.4`` or ``0.6``. Raise it when all nodes and clients are upgraded; this cannot be
    undone. Default: unchanged, or ``0.6`` for a new cluster."""
