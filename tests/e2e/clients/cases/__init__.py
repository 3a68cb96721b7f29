"""The cases of the contract: each public coroutine in these modules, which takes a `Trial`."""

import inspect
from collections.abc import Awaitable, Callable

from tests.e2e.clients.cases import calls, locks, recipes, watches
from tests.e2e.clients.trial import Trial

CASES: dict[str, Callable[[Trial], Awaitable[None]]] = {
    name: case
    for module in (calls, watches, locks, recipes)
    for name, case in inspect.getmembers(module, inspect.iscoroutinefunction)
    if case.__module__ == module.__name__ and not name.startswith("_")
}
