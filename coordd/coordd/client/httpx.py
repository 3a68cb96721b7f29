"""Transports for httpx that send requests to the healthy instances of a service.

    with httpx.Client(transport=Transport(client)) as http:
        http.get("http://stock.service.coord/items")

This module needs httpx, which the extra `coordd[httpx]` installs.
"""

try:
    import httpx  # noqa: F401
except ModuleNotFoundError as error:
    if error.name != "httpx":
        raise
    raise ModuleNotFoundError(f"{__name__} needs the package httpx: install coordd[httpx]", name="httpx") from None

from coordd.client._async.transport import AsyncTransport
from coordd.client._sync.transport import Transport

__all__ = ["AsyncTransport", "Transport"]
