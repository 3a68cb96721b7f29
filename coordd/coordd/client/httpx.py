"""Transports for httpx and httpx2 that send requests to the healthy instances of a service.

    with httpx.Client(mounts={"all://*.coord": Transport(client)}) as http:
        http.get("http://stock.service.coord/items")

This module needs one of the two, which the extras `coordd[httpx]` and `coordd[httpx2]` install.
"""

from coordd.client._async.transport import AsyncTransport
from coordd.client._sync.transport import Transport

__all__ = ["AsyncTransport", "Transport"]
