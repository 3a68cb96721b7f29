"""Table-driven tests that start one cluster for all their cases."""

import functools
import inspect
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

AsyncTest = Callable[..., Awaitable[None]]


def for_each(names: str | tuple[str, ...], cases: Sequence[Any]) -> Callable[[AsyncTest], AsyncTest]:
    """Do the same as `pytest.mark.parametrize`, but run all cases in one test, with the same fixtures.

    Use it only if no case changes what a later one checks. A failure names its case.
    """
    arguments = [{names: case} if isinstance(names, str) else dict(zip(names, case, strict=True)) for case in cases]

    def decorate(test: AsyncTest) -> AsyncTest:
        @functools.wraps(test)
        async def run(**fixtures: object) -> None:
            for case in arguments:
                try:
                    await test(**fixtures, **case)
                except BaseException as error:
                    error.add_note(f"case: {case!r:.500}")
                    raise

        parameters = [value for name, value in inspect.signature(test).parameters.items() if name not in arguments[0]]
        run.__signature__ = inspect.Signature(parameters)
        return run

    return decorate
