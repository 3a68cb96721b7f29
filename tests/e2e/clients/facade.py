"""Gives the library for threads the interface of the library for asyncio, and records which names a case uses."""

import asyncio
import inspect
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future
from typing import Any

import coordd.client
from coordd.client import AnyClient, AsyncClient, AsyncHttpClient, transactions

_END = object()


def is_data(kind: object) -> bool:
    """Return whether this is a type of message or result, which all clients share."""
    fields = ("__struct_fields__", "__dataclass_fields__", "_fields", "__args__")
    is_plain = isinstance(kind, type) and issubclass(kind, dict | Exception)
    return is_plain or any(hasattr(kind, name) for name in fields)


_FOR_BOTH = ("run_as_leader", "run_every")
"""These functions return a coroutine if their client is for asyncio."""


def _find_async_twin(name: str) -> Any:
    """Return the class or function for asyncio that corresponds to this public name, or None."""
    return getattr(coordd.client, f"Async{name}", None) or getattr(coordd.client, f"{name}_async", None)


async def _in_thread(function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Call a function on a daemon thread of its own, so that a call that hangs fails only its trial."""
    future: Future[Any] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(function(*arguments, **options))
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, name="contract-call", daemon=True).start()
    return await asyncio.wrap_future(future)


async def _iterate_in_threads(iterator: Iterator[Any]) -> AsyncIterator[Any]:
    while (item := await _in_thread(next, iterator, _END)) is not _END:
        yield item


class Library:
    """The public names of `coordd.client`, without `Async`: `library.Barrier` is `Barrier` or `AsyncBarrier`."""

    def __init__(self, *, is_async: bool, used: set[str]) -> None:
        self.is_async = is_async
        self._loop = asyncio.get_running_loop()
        self.used = used
        """The public names that were used, such as "connect" and "Lock.release"."""

    def __getattr__(self, name: str) -> Any:
        self.used.add(name)
        value, twin = getattr(coordd.client, name, None) or getattr(transactions, name), _find_async_twin(name)
        if name in _FOR_BOTH:
            return self.adapt(value, coordd.client.run_once_async)
        return self.adapt(twin if self.is_async and twin else value, twin)

    def adapt(self, function: Callable[..., Any], twin: object) -> Callable[..., Any]:
        """Return a function that is called like `twin`, the variant of `function` for asyncio."""

        def call(*arguments: Any, **options: Any) -> Any:
            return function(*map(self._unwrap, arguments), **{key: self._unwrap(each) for key, each in options.items()})

        async def call_async(*arguments: Any, **options: Any) -> Any:
            if self.is_async:
                return self.wrap(await call(*arguments, **options))
            return self.wrap(await _in_thread(call, *arguments, **options))

        if inspect.iscoroutinefunction(twin):
            return call_async
        if inspect.isasyncgenfunction(twin) and inspect.isgeneratorfunction(function):
            return lambda *arguments, **options: _iterate_in_threads(call(*arguments, **options))
        return lambda *arguments, **options: self.wrap(call(*arguments, **options))

    def wrap(self, value: Any) -> Any:
        """Return a facade for a client, a recipe or a subscription, and any other value as it is."""
        kind = type(value)
        is_object = kind.__module__.startswith("coordd.client") and not is_data(kind)
        return Facade(value, self) if is_object else value

    def _unwrap(self, argument: Any) -> Any:
        if isinstance(argument, Facade):
            return argument.target
        if inspect.iscoroutinefunction(argument) and not self.is_async:
            return lambda *values: asyncio.run_coroutine_threadsafe(argument(*values), self._loop).result()
        return argument


class Facade:
    """An object of the library, with the interface of its class for asyncio."""

    def __init__(self, target: Any, library: Library) -> None:
        self.target = target
        self._library = library
        self._name = type(target).__name__.removeprefix("Async")
        self._twin = _find_async_twin(self._name)
        if isinstance(target, AnyClient | AsyncClient | AsyncHttpClient):
            self._name = "Client"
        elif hasattr(target, "ended") and hasattr(target, "close"):
            self._name = "Subscribed"
        library.used.add(self._name)

    def __getattr__(self, name: str) -> Any:
        self._library.used.add(f"{self._name}.{name}")
        value = getattr(self.target, name)
        if inspect.ismethod(value):
            return self._library.adapt(value, getattr(self._twin, name, None))
        return self._library.wrap(value)

    async def __aenter__(self) -> Facade:
        await (self.target.__aenter__() if self._library.is_async else _in_thread(self.target.__enter__))
        return self

    async def __aexit__(self, *exception: object) -> None:
        target = self.target
        await (target.__aexit__(*exception) if self._library.is_async else _in_thread(target.__exit__, *exception))
