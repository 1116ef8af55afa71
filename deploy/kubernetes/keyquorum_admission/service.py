"""The HTTP service of the webhook. It passes each request to :func:`~keyquorum_admission.review.answer`."""

from __future__ import annotations

import asyncio
import secrets
import time
from typing import Final

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.routing import Route

from keyquorum_admission.config import AdmissionSettings
from keyquorum_admission.logs import logger
from keyquorum_admission.metrics import AdmissionMetrics
from keyquorum_admission.review import MAX_REVIEW, AdmissionAnswer, Webhook, answer, denial
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, UnavailableError, failure

_BODY_SECONDS: Final = 10.0
_METRICS_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
_log = logger()


def admission_app(settings: AdmissionSettings, metrics: AdmissionMetrics) -> Starlette:
    """Returns the application: ``POST /v1/{mutate,validate}[/required]``, ``GET /healthz`` and ``GET /metrics``."""

    async def review(request: Request) -> Response:
        webhook = Webhook(request.url.path.removeprefix("/v1/"))
        try:
            body = await _body(request)
        except KeyquorumError as error:
            given = denial("", error)
        else:
            given = _judged(settings, metrics, webhook, body)
        metrics.count(webhook, given)
        _tell(webhook, given)
        return JSONResponse(given.document, given.status)

    async def healthz(_: Request) -> Response:
        return PlainTextResponse("ok\n")

    async def show_metrics(_: Request) -> Response:
        return Response(metrics.text(), media_type=_METRICS_TYPE)

    return Starlette(
        routes=[
            *(Route(f"/v1/{webhook}", review, methods=["POST"]) for webhook in Webhook),
            Route("/healthz", healthz),
            Route("/metrics", show_metrics),
        ]
    )


def _judged(settings: AdmissionSettings, metrics: AdmissionMetrics, webhook: Webhook, body: bytes) -> AdmissionAnswer:
    started = time.perf_counter()
    try:
        return answer(settings, webhook, body)
    except Exception as error:  # even an unexpected error must give a clear denial
        reference = secrets.token_hex(8)
        metrics.failures.inc()
        _log.error("review.failed", reference=reference, **failure(error))
        return denial("", UnavailableError(Reason.INTERNAL, "internal error, see the webhook's log", actual=reference))
    finally:
        metrics.seconds.observe(time.perf_counter() - started)


async def _body(request: Request) -> bytes:
    """Reads the body. Raises :class:`MalformedError` for a wrong type or a large body, :class:`UnavailableError` for a
    slow one."""
    media = request.headers.get("content-type", "").partition(";")[0].strip().lower()
    if media != "application/json":
        raise MalformedError(
            Reason.UNSUPPORTED, "bad header Content-Type", expected="application/json", actual=media[:100]
        )
    data = bytearray()
    try:
        async with asyncio.timeout(_BODY_SECONDS):
            async for chunk in request.stream():
                data += chunk
                if len(data) > MAX_REVIEW:
                    raise MalformedError(
                        Reason.TOO_LARGE, "the AdmissionReview is too large", expected=f"at most {MAX_REVIEW} bytes"
                    )
    except TimeoutError:
        raise UnavailableError(Reason.TIMEOUT, "the request did not arrive in time") from None
    return bytes(data)


def _tell(webhook: Webhook, given: AdmissionAnswer) -> None:
    review = given.review
    if given.error is not None:
        _log.warning("review.malformed", seat=str(webhook), reason=str(given.error.reason), message=given.error.message)
    if review is None:
        return
    said = {
        "seat": str(webhook),
        "uid": review.uid,
        "operation": review.operation,
        "kind": review.kind,
        "namespace": review.namespace,
        "name": review.name,
        "dry_run": review.dry_run,
        "outcome": given.outcome,
    }
    if given.findings:
        rules = sorted({str(each.rule) for each in given.findings})
        _log.warning("review.refused", **said, rules=rules, fields=[each.field for each in given.findings[:8]])
    else:
        _log.info("review.answered", **said)
