"""Notifies clients that they have been copied into a child process.

The child has neither the parent's threads nor its locks. It must not release those locks, and must
not touch connections that the parent still uses.
"""

import os
from typing import Protocol
from weakref import WeakSet

from coordd.errors import TransportError


class _Client(Protocol):
    def after_fork(self) -> None:
        """Run in the child, while it has only one thread."""


_clients: WeakSet[_Client] = WeakSet()


def register(client: _Client) -> None:
    _clients.add(client)


def inherited_error() -> TransportError:
    return TransportError("this client belongs to the parent process: create a new client after a fork")


def _notify_clients() -> None:
    for client in _clients:
        client.after_fork()


os.register_at_fork(after_in_child=_notify_clients)
