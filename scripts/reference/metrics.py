"""The page of all metrics. It reads the calls that make them, because some exist only in a running process."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Mapping
from typing import NamedTuple

import yaml

from scripts.reference.markdown import ROOT, page, prose, table

_PROCESSES = {
    "Custodian": "custodian/keyquorum_custodian",
    "Coordinator": "coordinator/keyquorum_coordinator",
    "Worker": "gpu_worker/keyquorum_gpu_worker",
    "Gateway": "client/keyquorum",
    "Webhook": "deploy/kubernetes/keyquorum_admission",
}
_SUFFIXES = {"Counter": "_total", "Gauge": "", "Histogram": "", "Summary": "", "Info": "_info"}
_INTRODUCTION = """\
Custodians and coordinators serve these for Prometheus at their `metrics_listen`. \
[Monitoring](../guides/setup/monitoring.md) explains the set-up. The coordinator's metrics are only its claims, so \
each custodian's admin should watch their own. A histogram has the usual series `_bucket`, `_count` and `_sum`. The \
alerts are those in [alerts.yaml](../../deploy/monitoring/alerts.yaml)."""


class Metric(NamedTuple):
    name: str
    kind: str
    labels: list[str]
    text: str


def pages() -> dict[str, str]:
    groups = yaml.safe_load((ROOT / "deploy/monitoring/alerts.yaml").read_text("utf-8"))["groups"]
    rules = [rule for group in groups for rule in group["rules"] if "alert" in rule]
    parts = [_INTRODUCTION]
    for process, folder in _PROCESSES.items():
        rows = []
        for name, kind, labels, text in sorted(made_in(folder)):
            used = re.compile(rf"\b{name}(_bucket|_count|_sum)?\b")
            alerts = ", ".join(dict.fromkeys(rule["alert"] for rule in rules if used.search(rule["expr"])))
            meaning = prose(text.rstrip(".") + ".") + (f" Alerts: {alerts}." if alerts else "")
            rows.append((f"`{name}`", kind, ", ".join(f"`{each}`" for each in labels), meaning))
        if rows:
            parts += [f"## {process}", table(("metric", "type", "labels", "meaning"), rows)]
    return {"metrics.md": page("Metrics", "the metrics' descriptions in the source", parts)}


def made_in(folder: str) -> Iterator[Metric]:
    for file in (ROOT / folder).rglob("*.py"):
        source = file.read_text("utf-8")
        if "prometheus_client" not in source:
            continue
        for function in (each for each in ast.walk(ast.parse(source)) if hasattr(each, "returns")):
            texts = {
                ast.unparse(each.targets[0]): each.value.value
                for each in ast.walk(function)
                if isinstance(each, ast.Assign) and isinstance(each.value, ast.Constant)
            }
            for call in (each for each in ast.walk(function) if isinstance(each, ast.Call)):
                kind = ast.unparse(call.func).removesuffix("MetricFamily")
                if kind not in _SUFFIXES:
                    continue
                labels = [*call.args[2:3], *(k.value for k in call.keywords if k.arg in ("labels", "labelnames"))]
                name, text = (_text(each, texts) for each in call.args[:2])
                yield Metric(name + _SUFFIXES[kind], kind.lower(), ast.literal_eval(labels[0]) if labels else [], text)


def _text(node: ast.expr, variables: Mapping[str, object]) -> str:
    """The value of a text that consists of literals and of the function's constant variables."""
    if isinstance(node, ast.JoinedStr):
        return "".join(_text(each, variables) for each in node.values)
    if isinstance(node, ast.FormattedValue):
        return _text(node.value, variables)
    if isinstance(node, ast.Constant):
        return str(node.value)
    if ast.unparse(node) not in variables:
        raise SystemExit(f"A metric's name and description must be literal texts, and `{ast.unparse(node)}` is none.")
    return str(variables[ast.unparse(node)])
