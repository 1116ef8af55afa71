"""The methods of the synchronous client. Each waits for the asynchronous client's method of the same name."""

from __future__ import annotations

import inspect
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from typing import TYPE_CHECKING, Any, Concatenate, overload

from keyquorum.aio import AsyncClient

if TYPE_CHECKING:
    from keyquorum.cluster.files.streams import DataSink, DataSource
    from keyquorum.cluster.progress import ProgressCallback
    from keyquorum.data.file import DataFile


def _describe(call: Callable[..., object], method: Callable[..., object], returned: str) -> None:
    """Give ``call`` the name, docstring and parameters of ``method``.

    ``functools.wraps`` would also set ``__wrapped__``. Recent versions of ``unittest.mock`` follow it, so the methods
    of ``Mock(spec=Client)`` would return coroutines.
    """
    call.__name__ = method.__name__
    call.__qualname__ = f"SyncMethods.{method.__name__}"
    call.__doc__ = method.__doc__
    call.__annotations__ = {**method.__annotations__, "return": returned}
    vars(call)["__signature__"] = inspect.signature(method).replace(return_annotation=returned)


def _blocking[**P, T](
    method: Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[SyncMethods, P], T]:
    """Return a method with the same signature and docstring that waits for the result."""

    def call(self: SyncMethods, /, *args: Any, **kwargs: Any) -> Any:
        return self._run(getattr(self._async, method.__name__)(*args, **kwargs))

    _describe(call, method, method.__annotations__["return"])
    return call


def _iterating[**P, T](
    method: Callable[Concatenate[AsyncClient, P], AsyncGenerator[T]],
) -> Callable[Concatenate[SyncMethods, P], Generator[T]]:
    """The same for a method that yields items. The new method returns an ordinary generator."""

    def call(self: SyncMethods, /, *args: Any, **kwargs: Any) -> Any:
        return self._iterate(getattr(self._async, method.__name__)(*args, **kwargs))

    _describe(call, method, method.__annotations__["return"].removeprefix("Async"))
    return call


class SyncMethods(ABC):
    """Calls the asynchronous client's methods, and waits for their results."""

    _async: AsyncClient

    @abstractmethod
    def _run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Wait for the result of ``work``."""

    @abstractmethod
    def _iterate[T](self, items: AsyncGenerator[T]) -> Generator[T]:
        """Wait for each of the items."""

    submit = _blocking(AsyncClient.submit)
    submit_array = _blocking(AsyncClient.submit_array)  # type: ignore[arg-type]  # an option could be named self
    array = _blocking(AsyncClient.array)
    cancel_array = _blocking(AsyncClient.cancel_array)
    submit_packed = _blocking(AsyncClient.submit_packed)
    fetch_packed = _blocking(AsyncClient.fetch_packed)
    fetch_checkpoint = _blocking(AsyncClient.fetch_checkpoint)
    job = _blocking(AsyncClient.job)
    jobs = _blocking(AsyncClient.jobs)
    logs = _iterating(AsyncClient.logs)
    cancel = _blocking(AsyncClient.cancel)
    delete = _blocking(AsyncClient.delete)
    watch = _iterating(AsyncClient.watch)
    wait = _blocking(AsyncClient.wait)
    result = _blocking(AsyncClient.result)
    telemetry = _blocking(AsyncClient.telemetry)
    grant_create = _blocking(AsyncClient.grant_create)
    grant_digest = _blocking(AsyncClient.grant_digest)
    grants = _blocking(AsyncClient.grants)
    grant_revoke = _blocking(AsyncClient.grant_revoke)
    grant_request = _blocking(AsyncClient.grant_request)
    grant_withdraw = _blocking(AsyncClient.grant_withdraw)
    grant_reviews = _blocking(AsyncClient.grant_reviews)
    grant_review = _blocking(AsyncClient.grant_review)
    grant_approve = _blocking(AsyncClient.grant_approve)
    grant_refuse = _blocking(AsyncClient.grant_refuse)
    grant_show = _blocking(AsyncClient.grant_show)
    grant_uses = _blocking(AsyncClient.grant_uses)
    team_add = _blocking(AsyncClient.team_add)
    team_remove = _blocking(AsyncClient.team_remove)
    team = _blocking(AsyncClient.team)
    approval_ask = _blocking(AsyncClient.approval_ask)
    approvals = _blocking(AsyncClient.approvals)
    approve = _blocking(AsyncClient.approve)
    service_create = _blocking(AsyncClient.service_create)
    service_update = _blocking(AsyncClient.service_update)
    services = _blocking(AsyncClient.services)
    service_export = _blocking(AsyncClient.service_export)
    service_logs = _iterating(AsyncClient.service_logs)
    service_scale = _blocking(AsyncClient.service_scale)
    service_revoke = _blocking(AsyncClient.service_revoke)
    key_export = _blocking(AsyncClient.key_export)
    age_recipient = _blocking(AsyncClient.age_recipient)
    age_file_key = _blocking(AsyncClient.age_file_key)
    derive_key = _blocking(AsyncClient.derive_key)
    data_key = _blocking(AsyncClient.data_key)
    rewrap = _blocking(AsyncClient.rewrap)
    confirm = _blocking(AsyncClient.confirm)
    data_ids = _blocking(AsyncClient.data_ids)
    data_push = _blocking(AsyncClient.data_push)
    data_pull = _blocking(AsyncClient.data_pull)
    data_sets = _blocking(AsyncClient.data_sets)
    data_set = _blocking(AsyncClient.data_set)
    data_remove = _blocking(AsyncClient.data_remove)
    data_rewrap = _blocking(AsyncClient.data_rewrap)
    data_register = _blocking(AsyncClient.data_register)
    data_deregister = _blocking(AsyncClient.data_deregister)
    data_postpone = _blocking(AsyncClient.data_postpone)
    data_migrate = _blocking(AsyncClient.data_migrate)
    owner = _blocking(AsyncClient.owner)
    transfer = _blocking(AsyncClient.transfer)
    order_transfer = _blocking(AsyncClient.order_transfer)
    transfer_send = _blocking(AsyncClient.transfer_send)
    transfer_accept = _blocking(AsyncClient.transfer_accept)
    transfer_cancel = _blocking(AsyncClient.transfer_cancel)
    keys = _blocking(AsyncClient.keys)
    key = _blocking(AsyncClient.key)
    key_backups = _blocking(AsyncClient.key_backups)
    key_epochs = _blocking(AsyncClient.key_epochs)
    status = _blocking(AsyncClient.status)
    gpu_hours = _blocking(AsyncClient.gpu_hours)
    workers = _blocking(AsyncClient.workers)
    key_dependents = _blocking(AsyncClient.key_dependents)
    key_retired = _blocking(AsyncClient.key_retired)
    key_users = _blocking(AsyncClient.key_users)
    key_create = _blocking(AsyncClient.key_create)
    key_rotate = _blocking(AsyncClient.key_rotate)
    key_repair = _blocking(AsyncClient.key_repair)
    key_destroy = _blocking(AsyncClient.key_destroy)
    order_rotation = _blocking(AsyncClient.order_rotation)
    order_repair = _blocking(AsyncClient.order_repair)
    order_destruction = _blocking(AsyncClient.order_destruction)
    order_send = _blocking(AsyncClient.order_send)
    ceremonies = _blocking(AsyncClient.ceremonies)
    ceremony_cancel = _blocking(AsyncClient.ceremony_cancel)
    drills = _blocking(AsyncClient.drills)
    drill_documents = _blocking(AsyncClient.drill_documents)
    drill_run = _blocking(AsyncClient.drill_run)
    drill_report = _blocking(AsyncClient.drill_report)
    drill_cancel = _blocking(AsyncClient.drill_cancel)
    revocations = _blocking(AsyncClient.revocations)
    subjects = _blocking(AsyncClient.subjects)
    revoke = _blocking(AsyncClient.revoke)
    certificate_offers = _blocking(AsyncClient.certificate_offers)

    if TYPE_CHECKING:  # a ParamSpec cannot carry overloads

        @overload
        def encrypt(
            self, key: str, source: bytes, *, classification: str, export_control: str = "", name: str | None = None
        ) -> bytes: ...

        @overload
        def encrypt(
            self,
            key: str,
            source: DataSource,
            sink: DataSink,
            *,
            classification: str,
            export_control: str = "",
            name: str | None = None,
            data_key: bool = False,
            progress: ProgressCallback | None = None,
        ) -> DataFile: ...

        @overload
        def encrypt(
            self,
            key: str,
            source: DataSource,
            sink: DataSink | None = None,
            *,
            classification: str,
            export_control: str = "",
            name: str | None = None,
            data_key: bool = False,
            progress: ProgressCallback | None = None,
        ) -> DataFile | bytes: ...

        def encrypt(self, *args: Any, **kwargs: Any) -> DataFile | bytes: ...

        @overload
        def decrypt(
            self, source: bytes, *, key: str, classification: str, export_control: str = "", name: str | None = None
        ) -> bytes: ...

        @overload
        def decrypt(
            self, source: DataSource, sink: DataSink, *, progress: ProgressCallback | None = None
        ) -> DataFile: ...

        @overload
        def decrypt(
            self,
            source: DataSource,
            sink: DataSink | None = None,
            *,
            key: str = "",
            classification: str = "",
            export_control: str = "",
            name: str | None = None,
            progress: ProgressCallback | None = None,
        ) -> DataFile | bytes: ...

        def decrypt(self, *args: Any, **kwargs: Any) -> DataFile | bytes: ...

    else:
        encrypt = _blocking(AsyncClient.encrypt)
        decrypt = _blocking(AsyncClient.decrypt)
