"""Write deduplication (Raft thesis, 6.3): a write takes effect once, however often it is retried.

A client registers, then gives its writes the sequence numbers 1, 2, 3 … A duplicate is not applied;
it gets the stored result. Each write also carries the lowest sequence number still outstanding, and
older results are discarded.

A client is identified by the id that it chose, or by the index of its registration. Results are
buffered in memory, so call `flush` before committing a batch. Their number and size are limited to
keep a client's row below 1 MiB.
"""

from collections.abc import Iterator
from typing import TypeAlias, cast

import msgspec

from coordd.messages.command import CommandResult, Done, ExpireClients, RegisterClient
from coordd.messages.entry import CommandHeader
from coordd.messages.keyspace import KvOutcome
from coordd.messages.lock import AcquiredLocks, LockGrant
from coordd.messages.refusals import Busy, Conflict, Invalid, Refused, UnknownClient
from coordd.messages.results import Transacted, without_details
from coordd.state import refusals
from coordd.state.limits import MAX_TIME, check_text
from coordd.state.refusals import StoredFailure
from coordd.state.rows import Rows
from coordd.state.schema import ClientRow

_OPEN_CLIENTS = 16_384
"""How many clients are kept decoded between batches."""
_encode = msgspec.json.Encoder().encode
_Stored: TypeAlias = Done | LockGrant | AcquiredLocks | StoredFailure
_decode = msgspec.json.Decoder(dict[int, _Stored]).decode


class _Client:
    __slots__ = ("last_seen", "lowest", "name", "replies")

    def __init__(self, row: ClientRow) -> None:
        self.name = row.name
        self.last_seen = row.last_seen
        self.lowest = row.lowest
        self.replies = _decode(row.replies)

    def forget_acknowledged(self) -> None:
        """Discard acknowledged results. Call this before counting or storing the results."""
        self.replies = {number: reply for number, reply in self.replies.items() if number >= self.lowest}


_Saved: TypeAlias = tuple[int, _Client, bool, int, int, dict[int, _Stored], int]
"""A client's id and object, whether it was dirty, its fields, and the number of its results."""


class Clients:
    def __init__(self, rows: Rows) -> None:
        self._rows = rows
        self._undo = rows.undo
        self._open: dict[int, _Client] = {}
        self._dirty: set[int] = set()

    def __contains__(self, client: int) -> bool:
        return client <= MAX_TIME and self._rows.clients.get(client) is not None

    @property
    def usage(self) -> tuple[int, int]:
        return self._rows.clients.count, self._rows.limits.clients

    def known_result(self, header: CommandHeader) -> CommandResult | Refused | None:
        """Return the result of a duplicate or invalid write, which must not be applied. Return None
        if the write is new: apply it, then call `record`."""
        number = header.number
        client = self._open.get(header.client) or self._client(header.client)
        if client is None:
            return Refused(UnknownClient.CLIENT_EXPIRED)
        if self._undo.marks:
            self._save(header.client, client)
        if not 1 <= header.lowest <= number <= MAX_TIME:
            return Refused(Invalid.SEQUENCE_RANGE)
        self._dirty.add(header.client)
        client.last_seen = self._rows.now
        if header.lowest > client.lowest:
            client.lowest = header.lowest
        if number < client.lowest:
            return Refused(Invalid.ALREADY_ACKNOWLEDGED, number)
        if (reply := client.replies.get(number)) is not None:
            return refusals.replayed(reply) if isinstance(reply, StoredFailure) else reply
        limit = self._rows.limits.replies_for_one_client
        if len(client.replies) >= limit:
            client.forget_acknowledged()
        if len(client.replies) >= limit:
            return Refused(Busy.TOO_MANY_OUTSTANDING)
        return None

    def has_result(self, client: int, number: int) -> bool:
        known = self._client(client)
        return known is not None and (number < known.lowest or number in known.replies)

    def result_of(self, client: int, number: int) -> CommandResult | None:
        """Return the stored result of a write, or None if it has none or has been acknowledged."""
        known = self._client(client)
        reply = known.replies.get(number) if known is not None else None
        return refusals.replayed(reply) if isinstance(reply, StoredFailure) else reply

    def record(self, header: CommandHeader, result: CommandResult | Transacted | KvOutcome | Refused) -> None:
        """Store the result of a write that was just applied. For a transaction only its outcome is
        kept, because the values that it returned may be large."""
        if (client := self._open.get(header.client)) is not None:  # None: it expired itself
            client.replies[header.number] = result if type(result) is Done else self._stored(result)

    def _stored(self, result: CommandResult | Transacted | KvOutcome | Refused) -> _Stored:
        if isinstance(result, Refused):
            return StoredFailure(self._rows.index, result.code, refusals.stored(result, self._rows.feature_level))
        return cast(_Stored, without_details(result))  # a command fails only by raising `Refused`

    def register(self, rows: Rows, command: RegisterClient) -> Done:
        check_text("client name", command.name, 256)
        if rows.clients.count >= rows.limits.clients:
            raise Refused(Busy.TOO_MANY_CLIENTS)
        client = command.id or rows.index
        if not 0 < client <= MAX_TIME:
            raise Refused(Invalid.CLIENT_ID_RANGE)
        if rows.clients.get(client) is not None:
            raise Refused(Conflict.CLIENT_ID_IN_USE)
        rows.clients.put(ClientRow(client, command.name, last_seen=rows.now, lowest=1, replies="{}"))
        return Done(client)

    def expire(self, rows: Rows, command: ExpireClients) -> Done:
        if len(command.clients) > rows.limits.rows_for_one_command:
            raise Refused(Invalid.TOO_MANY_IN_COMMAND, "clients")
        for client in command.clients:
            if 0 < client <= MAX_TIME:
                if (known := self._open.pop(client, None)) is not None and self._undo.marks:
                    self._save(client, known)
                self._dirty.discard(client)
                rows.clients.delete(client)
        return Done(rows.index)

    def changed(self) -> Iterator[ClientRow]:
        for number in sorted(self._dirty):
            client = self._open[number]
            client.forget_acknowledged()
            replies = _encode(client.replies).decode()
            yield ClientRow(number, client.name, client.last_seen, client.lowest, replies)

    def flush(self) -> None:
        for row in self.changed():
            self._rows.clients.put(row)
        self._dirty.clear()
        if len(self._open) > _OPEN_CLIENTS:
            self._open.clear()

    def forget(self) -> None:
        """Discard what is in memory, after the transaction was rolled back."""
        self._open.clear()
        self._dirty.clear()

    def _save(self, number: int, client: _Client) -> None:
        """Add a client to the undo log. Its results are only appended to, or replaced as a whole."""
        replies = client.replies
        saved = number, client, number in self._dirty, client.last_seen, client.lowest, replies, len(replies)
        self._undo.records.append((self._restore, saved))

    def _restore(self, saved: _Saved) -> None:
        number, client, was_dirty, last_seen, lowest, replies, count = saved
        client.last_seen, client.lowest, client.replies = last_seen, lowest, replies
        while len(client.replies) > count:
            client.replies.popitem()
        if was_dirty:
            self._open[number] = client
            self._dirty.add(number)
        else:  # its registration may be undone too
            self._open.pop(number, None)
            self._dirty.discard(number)

    def _client(self, number: int) -> _Client | None:
        client = self._open.get(number)
        if client is None and number <= MAX_TIME and (row := self._rows.clients.get(number)) is not None:
            client = self._open[number] = _Client(row)
        return client
