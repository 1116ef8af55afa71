"""The keys and callers that gateway.toml names now, and whether each key works."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from keyquorum.addons.gateway.calls import GatewayMetrics, typed
from keyquorum.addons.gateway.config import MAX_CONFIG, GatewayConfig, GatewayKeySettings, parse_config
from keyquorum.secrets.cipher import AsyncCipher
from keyquorum.secrets.slot_keys import ReserveUsedUpError
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.release.ciphertext import epoch_of
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.system.logs import logger

_RETRY_SECONDS: Final = 10.0
_AT_ONCE: Final = 4


@dataclass(slots=True)
class ServedKey:
    """One key of the gateway. ``problem`` says why its last check failed, and is None if it succeeded."""

    name: str
    settings: GatewayKeySettings
    cipher: AsyncCipher
    problem: KeyquorumError | None
    epoch: int = 0
    check_at: float = 0.0
    probe: bytes = b""
    """A ciphertext of nothing, with which a check asks the custodians for a release."""


class Keyring:
    """Follows gateway.toml, and checks each key every ``check_every`` seconds.

    The check of the key ``probed`` also decrypts, so it notices a revocation or a changed policy. That costs a release.
    Raises the errors of reading and parsing the file.
    """

    def __init__(
        self,
        path: Path,
        open_cipher: Callable[[GatewayKeySettings], AsyncCipher],
        metrics: GatewayMetrics,
        *,
        timeout: float,
        check_every: float,
        probed: str = "",
    ) -> None:
        self.timeout = timeout
        """The seconds that a call may wait for the cluster."""
        self.keys: dict[str, ServedKey] = {}
        self.problem: KeyquorumError | None = None
        """Why the file is unusable now."""
        self._path = path
        self._open_cipher = open_cipher
        self._metrics = metrics
        self._check_every = check_every
        self._probed = probed
        self._text = self._read()
        self.config = self._use(parse_config(self._text, str(path)))

    def close(self) -> None:
        for each in self.keys.values():
            each.cipher.close()

    def reload(self) -> None:
        """Read the file again. While it is unusable, nobody is admitted: the change may have removed a caller."""
        try:
            text = self._read()
            if text == self._text and self.problem is None:
                return
            self.config = self._use(parse_config(text, str(self._path)))
        except Exception as raised:
            error = typed(raised, "configuration")
            if str(error) != str(self.problem):
                logger().error("the configuration is unusable; no caller is admitted", **error.as_dict())
            self.config, self.problem = replace(self.config, callers={}), error
        else:
            self._text, self.problem = text, None
            logger().info("configuration read", keys=len(self.keys), callers=len(self.config.callers))
        self._metrics.config_refused.set(self.problem is not None)

    async def check_due(self, wanted: Callable[[str], bool] = lambda name: True) -> None:
        """Check the keys whose time has come, if their names are ``wanted``."""
        turns = asyncio.Semaphore(_AT_ONCE)

        async def check(key: ServedKey) -> None:
            async with turns:
                await self._check(key)

        due = [each for each in self.keys.values() if each.check_at <= time.monotonic()]
        await asyncio.gather(*(check(each) for each in due if wanted(each.name)))

    def _read(self) -> bytes:
        return read_bytes(self._path, "the gateway's configuration", MAX_CONFIG)

    def _use(self, config: GatewayConfig) -> GatewayConfig:
        keys = {}
        for name, settings in config.keys.items():
            if name in self.keys and self.keys[name].settings == settings:
                keys[name] = self.keys[name]
            else:
                unchecked = UnavailableError(Reason.UNAVAILABLE, f"key {name} has not been checked yet")
                keys[name] = ServedKey(name, settings, self._open_cipher(settings), unchecked)
        for name, earlier in self.keys.items():
            if keys.get(name) is not earlier:
                earlier.cipher.close()
        self.keys = keys
        self._publish()
        return config

    async def _check(self, key: ServedKey) -> None:
        try:
            async with asyncio.timeout(self.timeout):
                await self._prepare(key)
                if key.name == self._probed:
                    await self._probe(key)
        except Exception as raised:
            error = typed(raised, f"check of {key.name}")
            if str(error) != str(key.problem):
                logger().warning("a key does not work", key=key.name, **error.as_dict())
            key.problem = error
            key.check_at = time.monotonic() + min(self._check_every, _RETRY_SECONDS)
        else:
            if key.problem is not None:
                logger().info("a key works", key=key.name, epoch=key.epoch)
            key.problem = None
            key.check_at = time.monotonic() + self._check_every
        self._publish()

    async def _prepare(self, key: ServedKey) -> None:
        try:
            await key.cipher.prepare()
        except ReserveUsedUpError as error:
            # The key still decrypts, so load balancers and Kubernetes must not take the gateway out of service.
            logger().warning("a key cannot encrypt", key=key.name, **error.as_dict())
        key.epoch = max(key.epoch, key.cipher._seen.epoch)

    async def _probe(self, key: ServedKey) -> None:
        # Decrypting takes no slot from the reserve, which must last while a custodian is offline.
        if key.probe and epoch_of(key.probe) >= key.epoch:
            await key.cipher.decrypt(key.probe)
        else:
            key.probe = await key.cipher.encrypt(b"")

    def _publish(self) -> None:
        self._metrics.key_works.clear()
        self._metrics.key_epoch.clear()
        self._metrics.reserve_slots.clear()
        for name, key in self.keys.items():
            self._metrics.key_works.labels(name).set(key.problem is None)
            self._metrics.key_epoch.labels(name).set(key.epoch)
            self._metrics.reserve_slots.labels(name).set(key.cipher._slots_left())
