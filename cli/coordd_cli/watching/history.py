"""Follow the watch history for `coordctl watch --changes`, from a saved position or `--since`."""

import math
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import chain

from coordd.client import AnyClient, Changes, settings
from coordd.client._sync.changes import start_and_changes
from coordd.client.protocol.blocking_query import RepeatedRead
from coordd.errors import CompactedError, CoorddError
from coordd_cli.watching.changes import Seen


def resume(
    client: AnyClient, prefix: str, saved: Seen, since: int | None, *, is_single_key: bool = False
) -> Iterator[Changes]:
    """Yield the starting position, without events, and then every write after it.

    The later of `saved` and `since` is the start, so a restart with the same options continues from `saved`.
    `since` also replaces a saved position that the cluster rejects. Raises: the permanent errors of `Client.changes`.
    """
    open_at, position = partial(_open, client, prefix, is_single_key), Changes(saved.index, (), saved.cluster)
    if saved.index and since is None:
        return open_at(position)
    if saved.index and since is not None and saved.index >= since:
        with suppress(CompactedError):
            return open_at(position)
    return open_at(since)


def _open(client: AnyClient, prefix: str, is_single_key: bool, since: Changes | int | None) -> Iterator[Changes]:
    """Wait until the cluster has accepted the position, and log an outage meanwhile."""
    attempts = RepeatedRead(settings.clock(), wait_s=math.inf)
    while True:
        stream = start_and_changes(client, prefix, since, is_single_key=is_single_key)
        try:
            return chain([next(stream)], stream)
        except CoorddError as error:
            time.sleep(attempts.failed(error, settings.clock()))
