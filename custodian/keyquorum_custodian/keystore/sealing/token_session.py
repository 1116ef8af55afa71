"""A login to a PKCS#11 token that is renewed when it is lost: after the token was disconnected, or its module was
restarted.

For this, the PIN stays in memory while the keystore is open. A PIN that the token has refused is not tried again,
because tokens lock after a few wrong ones.

The token's library runs in this process. Its path is in custodian.toml and not in the keystore, because otherwise
someone who can write the keystore could choose the code that the custodian runs.
"""

from __future__ import annotations

import contextlib
import ctypes
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, StateError, UnavailableError
from keyquorum_custodian.keystore.sealing.module_thread import ANSWER_SECONDS, BULK_SECONDS, ModuleThread

_PAUSE_SECONDS: Final = 2.0
"""Seconds between two attempts to log in to a token that is not available."""

_LOST: Final = frozenset(
    {
        "DeviceError",
        "DeviceRemoved",
        "FunctionFailed",
        "GeneralError",
        "KeyHandleInvalid",
        "ObjectHandleInvalid",
        "OperationActive",  # an earlier call failed, and the module did not end its operation
        "PKCS11Error",  # the module is not initialised
        "SessionClosed",
        "SessionHandleInvalid",
        "SlotIDInvalid",
        "TokenNotPresent",
        "TokenNotRecognised",
        "UserNotLoggedIn",
    }
)


class TokenSession:
    """The login to the token with this label and serial number. An empty ``serial`` matches any token.

    ``handles`` are the keys that were found in the present session, by CKA_ID. Only the functions that :meth:`call`
    runs may use them.
    """

    def __init__(self, module: str, pin: str, label: str, serial: str) -> None:
        self.label = label
        self.serial = serial
        self.handles: dict[bytes, Any] = {}
        self._module = module
        self._pin = pin
        self._thread = ModuleThread.of(module)
        self._session: Any = None
        self._refused = ""
        self._tried_at = -_PAUSE_SECONDS
        self.problem: KeyquorumError | None = None
        """Why the latest call failed, or None."""
        self.on_refusal: Callable[[RefusedError], None] = lambda refusal: None
        """Called in the module's thread when the token refuses the PIN of a later login."""

    def open(self) -> None:
        """Log in. Raises ``UNSUPPORTED`` (no module is configured, or python-pkcs11 is missing), ``UNAVAILABLE`` (the
        token is missing or ambiguous, or the module fails), ``PASSPHRASE`` (the token refuses the PIN, or has locked
        it) and ``STATE`` (this process is already logged in to it)."""
        _library(self._module)
        self._thread.call(self._log_in, BULK_SECONDS)

    def renew(self) -> None:
        """Restart the module and log in again, as after a start of the custodian. Raises the errors of :meth:`open`."""

        def renew() -> None:
            self._drop()
            _restart(self._module)
            self._log_in()

        self._thread.call(renew, BULK_SECONDS)

    def close(self) -> None:
        """Log out. The keys stay in the token."""
        with contextlib.suppress(KeyquorumError):
            self._thread.call(self._drop)
        self._pin = ""

    def call[T](self, work: Callable[[Any], T], *, repeat: bool = True, seconds: float = ANSWER_SECONDS) -> T:
        """Call ``work`` with the session, and return its result.

        If the login is lost, log in again, and call ``work`` a second time if ``repeat``. Raises the errors of
        :meth:`open` and ``TIMEOUT``.
        """
        with self._watched():
            return self._thread.call(partial(self._work, work, repeat), seconds)

    def search[T](self, work: Callable[[Any], T], *, seconds: float = ANSWER_SECONDS) -> T:
        """:meth:`call` for ``work`` that looks for private keys, and returns a false value if it finds none."""
        from pkcs11 import Attribute

        def search(session: Any) -> T:
            found = work(session)
            if found or list(session.get_objects({Attribute.PRIVATE: True})):
                return found
            # A session that has lost its login finds no private keys, and gets no error. They would seem destroyed.
            self._drop()
            self._log_in_again()
            return work(self._session)

        return self.call(search, seconds=seconds)

    async def ask[T](self, work: Callable[[Any], T]) -> T:
        """:meth:`call` for the event loop, which continues meanwhile."""
        with self._watched():
            return await self._thread.ask(partial(self._work, work, True))

    @contextlib.contextmanager
    def _watched(self) -> Iterator[None]:
        try:
            yield
        except KeyquorumError as error:
            self.problem = error
            raise
        self.problem = None

    def mechanisms(self) -> set[int]:
        """The mechanisms (CKM) that the token offers."""
        return self.call(lambda session: {int(each) for each in session.token.slot.get_mechanisms()})

    # -- in the module's thread ------------------------------------------------------------------------------------

    def end_operation(self) -> None:
        """End an operation that a failed call may have left active. Call this only from the ``work`` of :meth:`call`.

        PKCS#11 2.40 cannot cancel an operation, so this closes the session. The next call logs in again.
        """
        self._drop()

    def _work[T](self, work: Callable[[Any], T], repeat: bool) -> T:
        with _failures(f"the token {self.label!r}"):
            if self._session is None:
                self._log_in_again()
            try:
                return work(self._session)
            except RuntimeError as error:  # the base of all PKCS#11 errors
                if not lost(error):
                    raise
                self._drop()
                if not repeat:
                    raise
            self._log_in_again()
            return work(self._session)

    def _drop(self) -> None:
        session, self._session = self._session, None
        self.handles.clear()
        if session is not None:
            with contextlib.suppress(Exception):
                session.close()

    def _log_in_again(self) -> None:
        """Log in. If that fails, restart the module first: most modules need it after they lost their device."""
        if self._refused:
            raise RefusedError(
                Reason.PASSPHRASE,
                "the token has refused the PIN, so the custodian does not try it again",
                expected="a token that accepts the PIN with which the keystore was opened",
                actual=self._refused,
                next_step="Run `keyquorum-custodian lock`, then `unlock` with the present PIN.",
            )
        if time.monotonic() - self._tried_at < _PAUSE_SECONDS:
            raise UnavailableError(
                Reason.UNAVAILABLE,
                "the PKCS#11 token is not available",
                expected=f"the token {self.label!r}",
                next_step="Connect the token. The custodian uses it again by itself.",
            )
        try:
            try:
                self._log_in()
            except (UnavailableError, StateError):
                _restart(self._module)
                self._log_in()
        except RefusedError as error:
            self._refused = error.actual
            self.on_refusal(error)
            raise
        except KeyquorumError:
            self._tried_at = time.monotonic()
            raise

    def _log_in(self) -> None:
        pkcs11 = _library(self._module)
        with _failures(f"the token {self.label!r}"):
            found = [
                token
                for slot in pkcs11.lib(self._module).get_slots(token_present=True)
                for token in [slot.get_token()]
                if token.label == self.label and self.serial in ("", _serial(token))
            ]
            if len(found) != 1:
                raise UnavailableError(
                    Reason.UNAVAILABLE,
                    "the PKCS#11 token was not found" if not found else "several PKCS#11 tokens have the same label",
                    expected=f"one token {self.label!r}"
                    + (f" with serial number {self.serial}" if self.serial else ""),
                    actual=f"{len(found)} matching tokens in {self._module}",
                    next_step="Connect the token, or check pkcs11_module in custodian.toml.",
                )
            try:
                self._session = found[0].open(rw=True, user_pin=self._pin)
            except pkcs11.exceptions.UserAlreadyLoggedIn:
                raise StateError(
                    Reason.STATE,
                    "this process is already logged in to the token",
                    expected="only one open keystore for each token",
                ) from None
            self.serial = _serial(found[0])


def is_refusal(error: RuntimeError) -> bool:
    """Whether a PKCS#11 error means that the module does not support the request, and not that it is full or has lost
    the session."""
    return not lost(error) and type(error).__name__ != "DeviceMemory"


def lost(error: RuntimeError) -> bool:
    """Whether a PKCS#11 error can mean that the session, the login or a key's handle is no longer valid."""
    return type(error).__name__ in _LOST


def _restart(module: str) -> None:
    """Finalise and initialise the module. python-pkcs11 would hold the interpreter's lock meanwhile.

    A module has to export only C_GetFunctionList. In its table, C_Initialize and C_Finalize follow the version.
    """
    library = ctypes.CDLL(module)
    table = ctypes.POINTER(ctypes.c_void_p)()
    if library.C_GetFunctionList(ctypes.byref(table)):
        return
    function = ctypes.CFUNCTYPE(ctypes.c_ulong, ctypes.c_void_p)
    for number in (2, 1):
        function(table[number] or 0)(None)


def _serial(token: Any) -> str:
    return bytes(token.serial).decode("ascii", "replace").strip() if token.serial else ""


def _library(module: str) -> Any:
    if not module or not Path(module).is_absolute():
        raise UnavailableError(
            Reason.UNSUPPORTED,
            "no PKCS#11 module is configured",
            expected="pkcs11_module in custodian.toml, an absolute path",
            actual=module or "none",
            next_step="Set it to the library of your token, for example /usr/lib/softhsm/libsofthsm2.so.",
        )
    try:
        import pkcs11
        import pkcs11.exceptions
    except ImportError:
        raise UnavailableError(
            Reason.UNSUPPORTED,
            "python-pkcs11 is not installed",
            next_step="Install the extra 'pkcs11', as docs/guides/setup/install.md describes.",
        ) from None
    return pkcs11


@contextlib.contextmanager
def _failures(what: str) -> Iterator[None]:
    """Turn PKCS#11 errors into :class:`KeyquorumError`. Of the original error, they contain only the name."""
    from pkcs11 import exceptions

    try:
        yield
    except (exceptions.PinIncorrect, exceptions.PinInvalid, exceptions.PinLenRange) as error:
        raise RefusedError(
            Reason.PASSPHRASE,
            f"{what} refused the PIN",
            expected="the user PIN that the token was set up with",
            actual=type(error).__name__,
            next_step="Check the PIN before you try again: tokens lock after a few wrong PINs.",
        ) from None
    except (exceptions.PinLocked, exceptions.PinExpired, exceptions.UserPinNotInitialized) as error:
        raise RefusedError(
            Reason.PASSPHRASE,
            f"{what} does not accept its user PIN any more",
            expected="a user PIN that is set, not locked and not expired",
            actual=type(error).__name__,
            next_step="Ask the token's security officer to set the user PIN again.",
        ) from None
    except exceptions.DeviceMemory as error:
        raise UnavailableError(
            Reason.STORAGE,
            f"{what} is full",
            expected="room for another key",
            actual=type(error).__name__,
            next_step="Make room: erase epochs that are no longer needed, or remove other objects from the token. The"
            " keys that the token already holds remain usable.",
        ) from None
    except (exceptions.PKCS11Error, RuntimeError) as error:
        raise UnavailableError(
            Reason.UNAVAILABLE,
            f"{what} failed",
            actual=type(error).__name__,
            next_step="Check the token and its library. The custodian uses the token again as soon as it answers.",
        ) from None
