"""Vault's transit API: who may call which route, and the answers (docs/reference/gateway.md)."""

from __future__ import annotations

import asyncio
import json
import time
from base64 import b64encode
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final, NamedTuple

from keyquorum.addons.gateway.calls import CallLog, GatewayCall, status_of, typed
from keyquorum.addons.gateway.config import GatewayCaller, token_digest
from keyquorum.addons.gateway.health import health
from keyquorum.addons.gateway.http import MAX_BODY, GatewayResponse, RequestHead, busy
from keyquorum.addons.gateway.keys import Keyring, ServedKey
from keyquorum.addons.gateway.shares import Shares
from keyquorum.addons.gateway.transit_bodies import (
    MAX_BATCH,
    TransitItem,
    TransitRequest,
    ciphertext_members,
    read_creation,
    read_request,
)
from keyquorum.cluster.request_warnings import collecting_warnings
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, UnavailableError

_MAX_CALLS: Final = 128
_MAX_BATCHED: Final = 3 * MAX_BATCH
"""The items of all batches that are in progress."""
_MAX_CIPHERTEXTS: Final = MAX_BODY + MAX_BODY // 2
"""The bytes of a body with ciphertexts. It has room for all that one request can encrypt."""
_MAX_ITEM_ERROR: Final = 300
_WRITE: Final = ("PUT", "POST")

Members = dict[str, object]


class _Route(NamedTuple):
    operation: str
    methods: Sequence[str]
    action: str = ""
    """What the caller must be allowed to do. Empty if any of its actions is enough."""


_OF_KEYS: Final = {
    "encrypt": _Route("encrypt", _WRITE, "encrypt"),
    "decrypt": _Route("decrypt", _WRITE, "decrypt"),
    "rewrap": _Route("rewrap", _WRITE, "rewrap"),
    "datakey/plaintext": _Route("datakey", _WRITE, "encrypt"),
    "datakey/wrapped": _Route("datakey-wrapped", _WRITE, "encrypt"),
    "keys": _Route("read", ("GET",)),
}
_CREATE: Final = _Route("create", _WRITE)
_LIST: Final = _Route("list", ("LIST",))
_OF_TOKENS: Final = {
    "/v1/auth/token/lookup-self": _Route("lookup-self", ("GET", *_WRITE)),
    "/v1/auth/token/renew-self": _Route("renew-self", _WRITE),
}
_ROUTES_IN_WORDS: Final = "encrypt/KEY, decrypt/KEY, rewrap/KEY, datakey/plaintext/KEY, datakey/wrapped/KEY, keys/KEY"
_MANAGE: Final = "Operators create and rotate keys with `keyquorum key`."


class _NoRouteError(MalformedError):
    """A request for something that the gateway does not have."""

    status = 404


class _NoMethodError(_NoRouteError):
    status = 405


class Transit:
    """The application behind the gateway's listener."""

    def __init__(self, keyring: Keyring, log: CallLog, shares: Shares, clock: Callable[[], float] = time.time) -> None:
        self._keyring = keyring
        self._log = log
        self._shares = shares
        self._clock = clock
        self._calls = self._batched = 0

    def admit(self, head: RequestHead) -> GatewayResponse | None:
        if (answer := health(head, self._keyring)) is not None:
            return answer
        if head.target.partition("?")[0].rpartition("/")[0].endswith(("/decrypt", "/rewrap")):
            head.max_body = _MAX_CIPHERTEXTS
        try:
            self._authenticate(head)
        except KeyquorumError as error:
            return self._failed(GatewayCall(head.peer, head.began), error)
        return None

    def refuse(self, head: RequestHead, status: int, error: KeyquorumError) -> GatewayResponse:
        call = GatewayCall(head.peer, head.began)
        with suppress(KeyquorumError):  # only for the log, which should name the caller and the key
            self._authorize(head, call)
        return self._failed(call, error, status)

    async def answer(self, head: RequestHead, body: bytes) -> GatewayResponse:
        call = GatewayCall(head.peer, head.began)
        self._calls += 1
        try:
            caller, key = self._authorize(head, call)  # again: the token may have ended while the body came
            if key is None:
                return self._answered(call, self._about_caller(call.operation, caller, _token(head)))
            if self._calls > _MAX_CALLS:
                raise busy()
            async with asyncio.timeout(self._keyring.timeout):
                if call.operation == "read":
                    return await self._read(call, key)
                if call.operation == "create":
                    return await self._create(call, key, body)
                return await self._work(call, key, body)
        except Exception as error:
            return self._failed(call, typed(error, call.id))
        finally:
            self._calls -= 1

    def _authenticate(self, head: RequestHead) -> GatewayCaller:
        if self._keyring.problem is not None:
            raise UnavailableError(Reason.UNAVAILABLE, "the gateway's configuration is unusable; its log says why")
        # The time of this look-up can only tell something about digests, which do not help to guess a token.
        caller = self._keyring.config.callers.get(token_digest(_token(head)))
        if caller is None:
            raise RefusedError(
                Reason.ROLE,
                "permission denied: the token is missing or unknown",
                next_step="Set VAULT_TOKEN to a token from `keyquorum gateway allow`.",
            )
        # A token that leaked long ago must not work for ever.
        if caller.until is not None and self._clock() >= caller.until:
            raise RefusedError(Reason.EXPIRED, f"permission denied: the token of {caller.name} has expired")
        return caller

    def _authorize(self, head: RequestHead, call: GatewayCall) -> tuple[GatewayCaller, ServedKey | None]:
        """Notes in ``call`` what it has verified, also if it then raises an error."""
        caller = self._authenticate(head)
        call.caller = caller.name
        route, name = self._route(head)
        call.operation = route.operation
        # The caller asks for an answer that only a third party can open. It must not get plaintext instead.
        if head.headers.get(b"x-vault-wrap-ttl"):
            raise MalformedError(Reason.UNSUPPORTED, "the gateway does not wrap its answers")
        if name is None:
            return caller, None
        call.key = name if name in self._keyring.keys else ""
        # One application must not open the secrets of another. It does not learn which keys exist, either.
        if name not in caller.keys:
            raise RefusedError(
                Reason.ROLE, f"permission denied: {caller.name} may use only {', '.join(sorted(caller.keys))}"
            )
        # A stolen token of a writer must not read.
        if route.action and route.action not in caller.actions:
            raise RefusedError(Reason.ROLE, f"permission denied: {caller.name} may not {route.action}")
        return caller, self._keyring.keys[name]

    def _route(self, head: RequestHead) -> tuple[_Route, str | None]:
        """The route, and the name of its key if it has one."""
        path, _, query = head.target.partition("?")
        method = "LIST" if head.method == "GET" and "list=true" in query.split("&") else head.method
        mount = f"/v1/{self._keyring.config.mount}/"
        route, name = _OF_TOKENS.get(path), None
        if path in (f"{mount}keys", f"{mount}keys/"):
            route = _LIST
        elif path.startswith(mount):
            start, _, name = path.removeprefix(mount).rpartition("/")
            route = _CREATE if start == "keys" and method in _WRITE else _OF_KEYS.get(start)
        if route is None:
            raise _NoRouteError(
                Reason.UNSUPPORTED,
                f"keyquorum's gateway does not have this route. Below {mount} it has {_ROUTES_IN_WORDS}",
                next_step=_MANAGE,
            )
        if method not in route.methods:
            raise _NoMethodError(
                Reason.UNSUPPORTED,
                "keyquorum's gateway does not have this method for this route",
                expected=" or ".join(route.methods),
                actual=method,
                next_step="" if route.action else _MANAGE,
            )
        return route, name

    def _about_caller(self, operation: str, caller: GatewayCaller, token: bytes) -> Members:
        if operation == "list":
            return {"keys": sorted(caller.keys)}
        if operation == "renew-self":
            raise MalformedError(Reason.UNSUPPORTED, "lease is not renewable")  # Vault's seal looks for these words
        ends = None if caller.until is None else f"{datetime.fromtimestamp(caller.until, UTC):%Y-%m-%dT%H:%M:%SZ}"
        return {
            "id": token.decode(errors="replace"),  # `vault login` stores this
            "display_name": caller.name,
            "expire_time": ends,
            "policies": sorted(caller.actions),
            "renewable": False,
            "ttl": 0 if caller.until is None else int(caller.until - self._clock()),
            "type": "service",
        }

    async def _read(self, call: GatewayCall, key: ServedKey) -> GatewayResponse:
        try:
            return await self._described(call, key, [])
        except KeyquorumError as error:
            return self._failed(call, error, 404 if error.reason is Reason.UNKNOWN_KEY else 0)

    async def _create(self, call: GatewayCall, key: ServedKey, body: bytes) -> GatewayResponse:
        """Programs create their key at each start. As in Vault, that changes nothing about a key that exists."""
        ignored = read_creation(body, derived=key.settings.derived)
        try:
            return await self._described(call, key, [f"key {key.name} already existed", *ignored])
        except KeyquorumError as error:
            if error.reason is not Reason.UNKNOWN_KEY:
                raise
            step = f"An operator runs `keyquorum key create {key.settings.key}`."
            raise MalformedError(Reason.UNKNOWN_KEY, "the gateway cannot create a key", next_step=step) from None

    async def _described(self, call: GatewayCall, key: ServedKey, notes: Sequence[str]) -> GatewayResponse:
        with collecting_warnings() as warnings:
            state = await key.cipher.state()
        if state.epoch > key.epoch:  # the caller will now rewrap, so a reused key of the old epoch must end
            key.epoch = max(await key.cipher.prepare(), key.epoch)
        usable = [each for each in state.epochs if each.epoch >= state.oldest and each.state != "destroyed"]
        data: Members = {
            "name": key.name,
            "type": "aes256-gcm96",
            "keys": {str(each.epoch): each.created_at for each in usable},
            "latest_version": state.epoch,
            "min_available_version": 0,
            "min_decryption_version": state.oldest,
            "min_encryption_version": 0,
            "auto_rotate_period": 0,
            "derived": key.settings.derived,
            **dict.fromkeys(("supports_encryption", "supports_decryption", "supports_derivation"), True),
            **dict.fromkeys(("allow_plaintext_backup", "deletion_allowed", "exportable", "imported_key"), False),
            "supports_signing": False,
        }
        return self._answered(call, data, warnings=[*notes, *warnings])

    async def _work(self, call: GatewayCall, key: ServedKey, body: bytes) -> GatewayResponse:
        request = read_request(call.operation.partition("-")[0], body, derived=key.settings.derived)
        call.items = len(request.items)
        with self._shares.taking(call.caller, _releases(call.operation, key, request.items)):
            return await self._carry_out(call, key, request)

    async def _carry_out(self, call: GatewayCall, key: ServedKey, request: TransitRequest) -> GatewayResponse:
        if not request.batch:
            (item,) = request.items
            if item.error is not None:
                raise item.error
            return self._answered(call, await _one(call.operation, key, item), warnings=request.warnings)
        if self._batched + call.items > _MAX_BATCHED:
            raise busy()
        self._batched += call.items
        try:
            results = await _many(call.operation, key, request.items)
        finally:
            self._batched -= call.items
        errors = [each.error for each in request.items if each.error is not None]
        call.failed, status, shown, retry_after = len(errors), 200, 0, 0
        if errors:
            worst = max(errors, key=status_of)
            call.reason, status = worst.reason, status_of(worst)
            retry_after = worst.retry_after
            if call.failed < call.items:
                shown = request.partial_status
            elif status != 400:  # clients show only `errors`
                raise worst
        answer = self._answered(call, {"batch_results": results}, status, request.warnings, shown)
        return answer._replace(retry_after=retry_after)

    def _answered(
        self, call: GatewayCall, data: Members, status: int = 200, warnings: Sequence[str] = (), shown: int = 0
    ) -> GatewayResponse:
        document = {
            "request_id": call.id,
            "lease_id": "",
            "renewable": False,
            "lease_duration": 0,
            "data": data,
            "wrap_info": None,
            "warnings": warnings or None,
            "auth": None,
            "mount_type": "transit",
        }
        return self._logged(call, status, document, shown)

    def _failed(self, call: GatewayCall, error: KeyquorumError, status: int = 0) -> GatewayResponse:
        call.reason, call.failed = error.reason, call.items
        status = status or (error.status if isinstance(error, _NoRouteError) else status_of(error))
        return self._logged(call, status, {"errors": [str(error)]})._replace(retry_after=error.retry_after)

    def _logged(
        self, call: GatewayCall, status: int, document: Mapping[str, object], shown: int = 0
    ) -> GatewayResponse:
        """Only the caller gets the status ``shown``. It chose that, and could fill the metrics or mislead the log."""
        try:
            self._log.record(call, status)
        except UnavailableError as error:
            shown, document = 503, {"errors": [str(error)]}
        return GatewayResponse(shown or status, json.dumps(document).encode())


def _token(head: RequestHead) -> bytes:
    token = head.headers.get(b"x-vault-token", b"")
    if not token and head.headers.get(b"authorization", b"").startswith(b"Bearer "):
        token = head.headers[b"authorization"].removeprefix(b"Bearer ")
    return token.strip()


def _releases(operation: str, key: ServedKey, items: Sequence[TransitItem]) -> int:
    """What these items take from the owner's quota. With ``reuse``, the slot for new data belongs to no caller."""
    given = [each.data for each in items if each.error is None]
    to_decrypt = key.cipher._missing_keys(given) if operation in ("decrypt", "rewrap") else 0
    to_encrypt = 0 if operation == "decrypt" or key.settings.reuse else len(given)
    return to_decrypt + to_encrypt


async def _one(operation: str, key: ServedKey, item: TransitItem) -> Members:
    cipher = key.cipher
    if operation == "decrypt":
        return _members(operation, item, await cipher.decrypt(item.data, item.associated))
    if operation == "encrypt":
        return _members(operation, item, await cipher.encrypt(item.data, item.associated))
    if operation == "rewrap":
        return _members(operation, item, await cipher.rewrap(item.data, item.associated))
    made = await cipher.data_key(item.bits, item.associated)
    members = _members(operation, item, made.ciphertext)
    if operation == "datakey":
        members["plaintext"] = b64encode(made.plaintext).decode()
    return members


async def _many(operation: str, key: ServedKey, items: Sequence[TransitItem]) -> list[Members]:
    """The results in the order of the items. An item that fails gets its ``error``."""
    cipher = key.cipher
    method = {"encrypt": cipher.encrypt_many, "decrypt": cipher.decrypt_many, "rewrap": cipher.rewrap_many}[operation]
    outcomes = iter(await method([(each.data, each.associated) for each in items if each.error is None]))
    results = []
    for item in items:
        outcome = item.error or next(outcomes)
        members: Members = {"plaintext": ""} if operation == "decrypt" else {}
        if isinstance(outcome, KeyquorumError):
            item.error = outcome
        else:
            try:
                members = _members(operation, item, outcome)
            except MalformedError as error:
                item.error = error
        if item.error is not None:
            members["error"] = str(item.error)[:_MAX_ITEM_ERROR]
        results.append({**members, "reference": item.reference})
    return results


def _members(operation: str, item: TransitItem, result: bytes) -> Members:
    if operation == "decrypt":
        return {"plaintext": b64encode(result).decode()}
    members = ciphertext_members(result)
    if item.epoch not in (0, members["key_version"]):
        raise MalformedError(
            Reason.EPOCH, "only the newest version encrypts", expected=members["key_version"], actual=item.epoch
        )
    return members
