"""httpx and httpx2, which have the same API but share no classes.

If only one of them is installed, both names refer to it. A class can then still derive from both,
provided that it reaches one of them through an intermediate class.
"""

from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import httpx
    import httpx2
elif _installed := [import_module(name) for name in ("httpx", "httpx2") if find_spec(name)]:
    httpx, httpx2 = _installed[0], _installed[-1]
else:
    raise ModuleNotFoundError(
        "coordd.client.httpx needs the package httpx or httpx2: install coordd[httpx] or coordd[httpx2]", name="httpx"
    )

__all__ = ["httpx", "httpx2", "library_of"]


def library_of(request: object) -> Any:
    return httpx if isinstance(request, httpx.Request) else httpx2
