"""Fetch an identity provider's keys on a thread."""

import threading
from concurrent.futures import Future
from typing import TypeAlias

from coordd.access.key_sources import KeySet, KeySource

KeyFetch: TypeAlias = Future[KeySet]


def start_key_fetch(source: KeySource) -> KeyFetch:
    """Start a fetch on its own daemon thread, so that a slow provider delays neither other
    providers nor the server's exit."""
    fetch: KeyFetch = Future()

    def run() -> None:
        try:
            from coordd.access.jwks import fetch_keys  # most servers never need HTTP and TLS

            fetch.set_result(fetch_keys(source))
        except Exception as error:
            fetch.set_exception(error)

    try:
        threading.Thread(target=run, name="key-fetch", daemon=True).start()
    except RuntimeError as error:  # the process has reached its limit of threads
        fetch.set_exception(error)
    return fetch
