"""Commit records and pauses: the root cluster's side of two-phase commit (`messages/two_phase.py`).

One entry checks the root's conditions and fencing tokens, applies its writes, and stores a commit
record for each group. That entry has the client's sequence number, so a retried transaction commits
at most once. A decision that comes too late is refused with `moved`, which clients retry.
"""

from collections.abc import Callable

from msgspec.structs import replace

from coordd.messages import command as c
from coordd.messages.query import StepError, Transacted
from coordd.messages.refusals import Busy, Invalid, Moved, Refused
from coordd.messages.two_phase import MAX_PAUSE_MS, ForgetCommits, PauseCommits, ResumeCommits
from coordd.state.keys import transactions
from coordd.state.keys.schema import CommitPauseRow, CommitRow
from coordd.state.limits import check_name, later
from coordd.state.rows import Rows

MAX_COMMITS = 8_192
MAX_PAUSES = 16


def shard_map_index(rows: Rows) -> int:
    """Return an index that rises with every change of the shard map, and with every restore."""
    return rows.topic_index(("groups",))


def paused_until(rows: Rows) -> int:
    """Return the state time at which the last pause may lapse, or 0."""
    return rows.commit_pauses.scalar("max(until)") if rows.commit_pauses.count else 0


def decide(
    rows: Rows, command: c.DecideTransaction, run: Callable[[c.Command], c.CommandResult]
) -> Transacted | c.Done:
    """Commit the transaction, unless a step fails here or has failed in a group. `run` applies one
    command, whichever cluster owns its keys. Raises: Refused."""
    if (command.began_in, command.shard_map) != (rows.term, shard_map_index(rows)):
        raise Refused(Moved.TRANSACTION_OUTDATED)
    if paused_until(rows) > rows.now:
        raise Refused(Moved.COMMITS_PAUSED)
    if rows.commits.count + len(command.prepared) > MAX_COMMITS:
        raise Refused(Moved.TOO_MANY_COMMITS)
    part = c.Transaction(command.steps, command.readable)
    result = transactions.apply(rows, part, run, dry_run=bool(command.errors), raising=command.single_write)
    if result.errors or command.errors:
        return _failed(rows, command, result.errors)
    rows.last_commit_index = rows.index
    for group, prepared in command.prepared:
        rows.commits.put(CommitRow(group, command.id, prepared, rows.index))
    if rows.commit_pauses.count:  # all have lapsed, and their owners must find that out
        rows.commit_pauses.clear()
    return c.Done(command.prepared[0][1]) if command.single_write else result


def _failed(rows: Rows, command: c.DecideTransaction, own: tuple[StepError, ...]) -> Transacted | c.Done:
    """Return the result of an aborted transaction, with the first error of each step. Raises:
    Refused if the client sent a single write that a group has refused."""
    if command.single_write:
        _, code, text = command.errors[0]
        if code != "conflict":
            raise Refused(Invalid.RELAYED, text, code=code)
        return c.Done(rows.index, ok=False)
    errors = [replace(error, step=command.numbers[error.step]) for error in own]
    errors += [StepError(*error) for error in command.errors]
    return Transacted(rows.index, transactions.first_errors(errors))


def forget(rows: Rows, command: ForgetCommits) -> c.Done:
    for transaction in command.ids:
        rows.commits.delete(command.group, transaction)
    return c.Done(rows.index)


def pause(rows: Rows, command: PauseCommits) -> c.Done:
    check_name("id of a pause", command.id, strict=True)
    if not 0 < command.ttl_ms <= MAX_PAUSE_MS:
        raise Refused(Invalid.PAUSE_RANGE, command.ttl_ms, MAX_PAUSE_MS)
    if rows.commit_pauses.get(command.id) is None:
        if command.renew:
            return c.Done(rows.index, ok=False)
        if rows.commit_pauses.count >= MAX_PAUSES:
            oldest = rows.commit_pauses.select("ORDER BY until, id LIMIT 1")[0]
            if oldest.until > rows.now:
                raise Refused(Busy.TOO_MANY_PAUSES)
            rows.commit_pauses.delete(oldest.id)
    rows.commit_pauses.put(CommitPauseRow(command.id, later(rows.now, command.ttl_ms)))
    return c.Done(rows.index)


def resume(rows: Rows, command: ResumeCommits) -> c.Done:
    return c.Done(rows.index, ok=rows.commit_pauses.delete(command.id))
