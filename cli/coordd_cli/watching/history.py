"""Follow the watch history for `coordctl watch --changes`, from a saved position or `--since`."""

from collections.abc import Iterator
from contextlib import suppress

from coordd.client import AnyClient, Changes
from coordd.client._sync.following import retry_transient
from coordd.client.procedures.changes import Following, begin
from coordd.errors import CompactedError
from coordd_cli.watching.changes import Seen


def resume(client: AnyClient, prefix: str, saved: Seen, since: int | None) -> Iterator[Changes]:
    """Yield the starting position, without events, and then every write after it.

    The later of `saved` and `since` is the start, so a restart with the same options continues from `saved`.
    `since` also replaces a saved position that the cluster rejects. Raises: as `Client.changes`.
    """
    if obstacle := client.agent_obstacle():
        raise obstacle
    if saved.index and since is None:
        return _open(client, prefix, saved.index, saved.cluster)
    if saved.index and since is not None and saved.index >= since:
        with suppress(CompactedError):
            return _open(client, prefix, saved.index, saved.cluster)
    return _open(client, prefix, since, "")


def _open(client: AnyClient, prefix: str, index: int | None, cluster: str) -> Iterator[Changes]:
    """Read the first page at once, so that only a position that the cluster accepts is saved."""
    now = client.follow(begin(prefix, index))
    start = now.index if isinstance(now, Changes) else now
    following = Following(prefix, Changes(start, (), cluster), previous=False)

    def next_page() -> list[Changes]:
        return list(following.take(retry_transient(client.ask, following.next())))

    def writes(first_page: list[Changes]) -> Iterator[Changes]:
        yield Changes(start, (), following.cluster_id)
        yield from first_page
        while True:
            yield from next_page()

    return writes(next_page())
