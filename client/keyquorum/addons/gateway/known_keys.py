"""Asks the cluster whether it knows the keys and classifications of gateway.toml. This only finds mistakes."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from keyquorum.addons.gateway.config import GatewayKeySettings
from keyquorum.aio import connect
from keyquorum.data.classifications import check_classification
from keyquorum_core.errors import KeyquorumError, Reason

_SECONDS: Final = 10


async def check_keys(profile: Path, keys: Sequence[GatewayKeySettings]) -> bool:
    """Whether the cluster has confirmed them all. Raises ``UNKNOWN_KEY`` or ``POLICY`` if it does not know one."""
    is_confirmed = True
    try:
        async with asyncio.timeout(_SECONDS), connect(profile) as client:
            for settings in keys:
                await client.key(settings.key)
                is_confirmed &= await check_classification(client._session.connection("owner"), settings.classification)
    except TimeoutError:
        return False
    except KeyquorumError as error:
        if error.reason in (Reason.UNKNOWN_KEY, Reason.POLICY):
            raise
        return False
    return is_confirmed
