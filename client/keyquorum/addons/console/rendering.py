"""Fills the templates. Every value is escaped, and loses the invisible characters that could reorder a text."""

from __future__ import annotations

import shlex
import time

import jinja2
from starlette.responses import HTMLResponse

from keyquorum.addons.audit import charts
from keyquorum_core.errors import printable
from keyquorum_core.times import duration, span, utc
from keyquorum_runtime.joining.differences import visible_rows


def _visible(value: object) -> object:
    return value if hasattr(value, "__html__") else printable(str(value))  # macros return finished HTML


def _signed_text(text: str) -> str:
    return "\n".join(row for line in text.split("\n") for row in visible_rows(line))


def _relative(then: int) -> str:
    ahead = then - int(time.time())
    if abs(ahead) < 120:
        return "just now"
    return f"in {span(ahead)}" if ahead > 0 else f"{span(-ahead)} ago"


_TEMPLATES = jinja2.Environment(
    loader=jinja2.PackageLoader("keyquorum.addons.console"),
    autoescape=True,
    finalize=_visible,
    undefined=jinja2.StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
)
_TEMPLATES.filters |= {"utc": utc, "span": span, "duration": duration, "relative": _relative, "command": shlex.join}
_TEMPLATES.filters["signed_text"] = _signed_text
_TEMPLATES.globals["columns"] = charts.columns  # it escapes its own texts


def render(template: str, code: int = 200, /, **values: object) -> HTMLResponse:
    """A part of the page, with the HTTP status ``code``."""
    return HTMLResponse(_TEMPLATES.get_template(f"{template}.html").render(values), code)
