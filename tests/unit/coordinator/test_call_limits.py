"""An owner that has taken all places for calls cannot lock out another owner."""

import asyncio
from types import SimpleNamespace

import grpc
import pytest

from keyquorum_coordinator.api.call_limits import CallLimits
from keyquorum_core.errors import UnavailableError
from keyquorum_runtime.tls.connections import spiffe_id


def context_of(owner):
    identity = {
        "x509_subject_alternative_name": [spiffe_id("demo", "owner", owner).encode()],
        "ssl_negotiated_key_exchange_group": [b"X25519MLKEM768"],
    }
    return SimpleNamespace(auth_context=lambda: identity)


async def test_an_owner_with_few_calls_gets_a_place_from_the_reserve():
    done = asyncio.Event()

    async def serve(request, context):
        await done.wait()

    async def find(details):
        return grpc.unary_unary_rpc_method_handler(serve)

    limits = CallLimits(32, {}, require=lambda method: None)
    call = (await limits.intercept_service(find, SimpleNamespace(method="/Derive"))).unary_unary
    running = [asyncio.create_task(call(None, context_of(owner))) for owner in ["busy"] * 32 + ["quiet"] * 2]
    await asyncio.sleep(0)
    for owner in ("busy", "quiet"):
        with pytest.raises(UnavailableError, match="too many calls"):
            await call(None, context_of(owner))
    done.set()
    await asyncio.gather(*running)
