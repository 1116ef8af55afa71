"""Records, replays, drops and rewrites the gRPC calls that nodes in this process receive.

A test names a call as ``SERVICE/METHOD``, so it depends on the protocol and not on the code behind it::

    with scene.wire.record("Changes/Enter") as calls:
        await client.data_remove("cohort")
    await scene.wire.replay(calls, scene.running.caller("owner", "alice").channel)
    scene.wire.drop("Custodian/Release", at="ch-1")
    scene.wire.rewrite("Keys/GetKey", lambda answer: setattr(answer, "state", "active"))

A rule applies at once. It lasts until the end of its ``with`` block, or else until the end of the test.
"""

import importlib
import inspect
import pkgutil
from collections.abc import Callable
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache
from unittest.mock import patch

import grpc.aio

import keyquorum_protos.v1
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError

COORDINATOR = "coordinator"


@cache
def all_rpcs():
    """Every RPC of every service, by its path."""
    names = [each.name for each in pkgutil.iter_modules(keyquorum_protos.v1.__path__) if each.name.endswith("_pb2")]
    files = [importlib.import_module(f"keyquorum_protos.v1.{each}").DESCRIPTOR for each in names]
    services = [service for file in files for service in file.services_by_name.values()]
    return {f"/{service.full_name}/{method.name}": method for service in services for method in service.methods}


@dataclass
class Call:
    """A call that a node has received. A streaming call adds its messages while it lasts."""

    node: str
    rpc: str
    requests: list = field(default_factory=list)
    answers: list = field(default_factory=list)


@dataclass(eq=False)
class Rule:
    """What happens to one kind of call. A ``with`` block gives the calls to which the rule has applied."""

    wire: "Wire"
    rpc: str
    nodes: tuple[str, ...]
    error: KeyquorumError | None = None
    edit_request: Callable | None = None
    edit_answer: Callable | None = None
    calls: list[Call] = field(default_factory=list)

    def end(self):
        self.wire.rules.remove(self)

    def __enter__(self):
        return self.calls

    def __exit__(self, *error):
        self.end()


class Wire:
    """``at`` is a custodian's name, several names, or :data:`COORDINATOR`. By default, a rule applies at every node."""

    def __init__(self):
        self.rules = []

    def record(self, rpc, at=()):
        return self._add(rpc, at)

    def drop(self, rpc, at=(), error=None):
        """The node does not perform the call, and the caller gets ``error``."""
        return self._add(rpc, at, error=error or UnavailableError(Reason.UNAVAILABLE, "the test has dropped this call"))

    def rewrite(self, rpc, edit, at=()):
        """``edit`` changes each answer in place. It may be a coroutine function, and may raise keyquorum's errors."""
        return self._add(rpc, at, edit_answer=edit)

    def rewrite_requests(self, rpc, edit, at=()):
        """Like :meth:`rewrite`, for each request before the node reads it."""
        return self._add(rpc, at, edit_request=edit)

    async def replay(self, calls, channel):
        """Sends the requests of recorded unary calls again over ``channel``, and returns the serialised answers."""
        assert calls, "nothing was recorded"
        requests = [(call.rpc, request.SerializeToString()) for call in calls for request in call.requests]
        return [await channel.unary_unary(rpc)(request) for rpc, request in requests]

    def _add(self, rpc, at, **effects):
        path = f"/keyquorum.v1.{rpc}"
        assert path in all_rpcs(), f"there is no RPC {rpc}"
        self.rules.append(Rule(self, path, (at,) if isinstance(at, str) else tuple(at), **effects))
        return self.rules[-1]

    @contextmanager
    def connecting(self, node):
        """Connects the gRPC servers that are created within this block to the wire."""
        create = grpc.aio.server

        def server(*, interceptors=(), **options):
            return create(interceptors=[*interceptors, _Tap(self, node)], **options)

        with patch.object(grpc.aio, "server", server):
            yield


class _Tap(grpc.aio.ServerInterceptor):
    """It runs after the node's own access checks, which also turn keyquorum's errors into gRPC statuses."""

    def __init__(self, wire, node):
        self._wire, self._node = wire, node

    async def intercept_service(self, continuation, handler_call_details):
        handler, rpc = await continuation(handler_call_details), handler_call_details.method
        if handler is None:
            return None
        kind = "_".join(
            "stream" if each else "unary" for each in (handler.request_streaming, handler.response_streaming)
        )
        serve = getattr(handler, kind)

        async def requests(messages, call):
            async for message in messages:
                yield await self._pass(call, message, call.requests, "edit_request")

        async def begin(request):
            call = Call(self._node, rpc)
            if handler.request_streaming:
                return call, requests(request, call)
            return call, await self._pass(call, request, call.requests, "edit_request")

        async def one_answer(request, context):
            call, request = await begin(request)
            return await self._pass(call, await serve(request, context), call.answers, "edit_answer")

        async def many_answers(request, context):
            call, request = await begin(request)
            answers = serve(request, context)
            try:
                async for answer in answers:
                    yield await self._pass(call, answer, call.answers, "edit_answer")
            finally:
                await answers.aclose()

        if not handler.response_streaming:
            return handler._replace(**{kind: one_answer})
        return handler._replace(**{kind: many_answers}) if inspect.isasyncgenfunction(serve) else handler

    async def _pass(self, call, message, seen, effect):
        rules = [rule for rule in self._wire.rules if rule.rpc == call.rpc and call.node in (rule.nodes or [call.node])]
        for rule in rules:
            if not any(call is known for known in rule.calls):
                rule.calls.append(call)
            if rule.error is not None:
                raise rule.error
            if edit := getattr(rule, effect):
                message = _copy(message)  # the node may have cached the original
                if inspect.isawaitable(edited := edit(message)):
                    await edited
        if rules:
            seen.append(message)
        return message


def _copy(message):
    return type(message).FromString(message.SerializeToString())
