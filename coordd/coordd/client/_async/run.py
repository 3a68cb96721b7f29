"""Running a procedure of several requests; see `steps.py`."""

from collections.abc import Awaitable, Callable
from typing import Any

from coordd.client.recipes.steps import Steps
from coordd.client.request_types import ClientRequest
from coordd.errors import CoorddError


async def follow_async[T](steps: Steps[T], ask: Callable[[ClientRequest[Any]], Awaitable[Any]]) -> T:
    try:
        wanted = next(steps)
        while True:
            try:
                result = await ask(wanted)
            except CoorddError as error:
                wanted = steps.throw(error)
            else:
                wanted = steps.send(result)
    except StopIteration as end:
        return end.value  # type: ignore[no-any-return]
