"""Tools such as `help`, `mock.create_autospec` and FastAPI evaluate the annotations of the library."""

import inspect
from annotationlib import get_annotations
from collections.abc import Iterator
from importlib import import_module
from types import ModuleType

import pytest

MODULES = [
    "coordd.client",
    "coordd.client.httpx",
    "coordd.client.request_types",
    "coordd.client.transactions",
    "coordd.errors",
    "coordd.testing",
]


def public_objects(module: ModuleType) -> Iterator[object]:
    """Yield a module's public classes and functions, and the methods and property getters of the classes."""
    for name in getattr(module, "__all__", dir(module)):
        value = getattr(module, name)
        if name.startswith("_") or not getattr(value, "__module__", "").startswith("coordd"):
            continue
        yield value
        for base in getattr(value, "__mro__", ()):
            if base.__module__.startswith("coordd"):
                yield base
                yield from (getattr(member, "fget", inspect.unwrap(member)) for member in vars(base).values())


@pytest.mark.parametrize("module", MODULES)
def test_public_annotations_can_be_evaluated(module: str) -> None:
    failures = set()
    for value in public_objects(import_module(module)):
        try:
            if inspect.isclass(value):
                get_annotations(value)
            if inspect.isfunction(value) or (inspect.isclass(value) and not issubclass(value, BaseException)):
                inspect.signature(value)
        except NameError as error:
            failures.add(f"{value.__qualname__}: {error}")
    assert not failures


def test_star_import_gives_the_objects_and_not_their_lazy_proxies() -> None:
    names: dict[str, object] = {}
    exec("from coordd.client import *", names)
    assert eval("Client.__name__, connect_async.__name__", names) == ("Client", "connect_async")
