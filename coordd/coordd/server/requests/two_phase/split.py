"""Split a transaction into one part per cluster, and merge the results of the parts. No I/O.

With the prefix `m/` in the group metrics:

    step                        root cluster               metrics
    0  put m/a with a fence     check the fence            put m/a
    1  if key b exists          if key b exists
    2  get all keys             get all keys               get the keys below m/
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from coordd.errors import ConflictError, InvalidError
from coordd.messages.client import Written
from coordd.messages.command import Expect, Failure, KvDelete, KvDeleteTree, KvPut, Look, Step, Transaction
from coordd.messages.key_bytes import byte_range, bytes_of
from coordd.messages.keyspace import prefix_end
from coordd.messages.query import KvGet, StepError, Transacted
from coordd.messages.shard_map import ShardMap
from coordd.state.keys.transactions import first_errors
from coordd.state.limits import MAX_FAILURE_TEXT

ROOT = ""


class Part(NamedTuple):
    steps: tuple[Step, ...] = ()
    numbers: tuple[int, ...] = ()
    """For each step, the number of the client's step that it comes from."""


class Plan(NamedTuple):
    root: Part
    groups: Mapping[str, Part]
    readable: tuple[tuple[str, str], ...] | None
    """See `Transaction.readable`."""
    moved: tuple[str, ...]
    """The prefixes of all groups. During a move, the root cluster has outdated keys there."""

    @property
    def group_steps(self) -> tuple[Step, ...]:
        return tuple(step for part in self.groups.values() for step in part.steps)

    def part(self, cluster: str) -> Part:
        return self.root if cluster == ROOT else self.groups[cluster]


def as_transaction(write: KvPut | KvDelete) -> Transaction:
    """Return a fenced write as a transaction. For a put, it also reads the key's new version."""
    look = Look("key", write.key, value=False) if isinstance(write, KvPut) else None
    return Transaction((Step(change=write, look=look),))


def split(transaction: Transaction, shards: ShardMap) -> Plan:
    """Raises: ConflictError if a step locks or unlocks a group's key with a session; InvalidError
    instead if that step is fenced."""
    parts: defaultdict[str, list[tuple[Step, int]]] = defaultdict(list)
    for number, step in enumerate(transaction.steps):
        pieces: defaultdict[str, list[Step]] = defaultdict(list)
        for cluster, piece in (*_conditions(step.expect, shards), *_changes(step, shards), *_looks(step.look, shards)):
            pieces[cluster].append(piece)
        for cluster, steps in pieces.items():
            parts[cluster] += [(joined, number) for joined in _joined(steps)]
    by_cluster = {
        cluster: Part(tuple(step for step, _ in steps), tuple(number for _, number in steps))
        for cluster, steps in sorted(parts.items())
    }
    root = by_cluster.pop(ROOT, Part())
    moved = tuple(prefix for cluster, prefix in shards.owners("") if cluster != ROOT)
    return Plan(root, by_cluster, transaction.readable, moved)


def without_hidden_groups(plan: Plan) -> Plan:
    """Return the plan of a read without the groups of which the token may see nothing, so that
    their changes and failures don't affect it."""
    groups = {
        name: part for name, part in plan.groups.items() if not all(_is_hidden(step, plan) for step in part.steps)
    }
    return plan._replace(groups=groups)


def _is_hidden(step: Step, plan: Plan) -> bool:
    if plan.readable is None or step.expect is not None or step.look is None or not step.look.prefix:
        return False
    keys = byte_range(step.look.name, prefix_end(step.look.name))
    return not any(keys.meets(byte_range(first, end)) for first, end in plan.readable)


def _conditions(expect: Expect | None, shards: ShardMap) -> Iterator[tuple[str, Step]]:
    if expect is not None:
        yield shards.of(KvGet(expect.name)) if expect.thing == "key" else ROOT, Step(expect=expect)


def _changes(step: Step, shards: ShardMap) -> Iterator[tuple[str, Step]]:
    change = step.change
    if isinstance(change, KvDeleteTree):
        for cluster, prefix in shards.owners(change.prefix):
            yield cluster, Step(change=replace(change, prefix=prefix))
    elif isinstance(change, KvPut | KvDelete) and (group := shards.of(KvGet(change.key))):
        if isinstance(change, KvPut) and (change.acquire is not None or change.release is not None):
            error = ConflictError if change.fence is None else InvalidError  # a conflict would mean a lost lock
            raise error(f"key {change.key[:64]!a} belongs to group {group}, where no session can hold a key")
        if change.fence is not None:
            yield ROOT, Step(change=KvDelete("", fence=change.fence))  # no key is empty, so this only checks the fence
        yield group, Step(change=replace(change, fence=None))
    elif change is not None:
        yield ROOT, Step(change=change)


def _looks(look: Look | None, shards: ShardMap) -> Iterator[tuple[str, Step]]:
    if look is None:
        return
    if look.thing == "key" and look.prefix:
        for cluster, prefix in shards.owners(look.name):
            yield cluster, Step(look=replace(look, name=prefix))
    else:
        yield shards.of(KvGet(look.name)) if look.thing == "key" else ROOT, Step(look=look)


def _joined(pieces: list[Step]) -> list[Step]:
    """Join the pieces of one step again where their order allows it, to stay within the step limit."""
    joined = pieces[:1]
    for piece in pieces[1:]:
        last = joined[-1]
        if last.look is None and piece.look is not None:
            joined[-1] = replace(last, look=piece.look)
        elif last.look is None and last.change is None:
            joined[-1] = replace(last, change=piece.change)
        else:
            joined.append(piece)
    return joined


def errors_of(plan: Plan, results: Mapping[str, Transacted]) -> tuple[StepError, ...]:
    """Return the errors in the results of parts, under the client's step numbers."""
    return first_errors(
        replace(error, step=plan.part(cluster).numbers[error.step])
        for cluster, result in results.items()
        for error in result.errors
    )


def merge(plan: Plan, results: Mapping[str, Transacted]) -> Transacted:
    """Return the client's result, with the index of the root's result."""
    root = results[ROOT]
    if errors := errors_of(plan, results):
        return Transacted(root.index, errors)
    keys = [
        (plan.part(cluster).numbers[step], pair)
        for cluster, result in results.items()
        for step, pair in result.keys
        if cluster != ROOT or not pair.key.startswith(plan.moved)
    ]
    keys.sort(key=lambda row: (row[0], bytes_of(row[1].key)))

    def renumbered[T](rows: tuple[tuple[int, T], ...]) -> tuple[tuple[int, T], ...]:
        return tuple((plan.root.numbers[step], row) for step, row in rows)

    return Transacted(
        root.index, (), tuple(keys), renumbered(root.nodes), renumbered(root.services), renumbered(root.checks)
    )


def shows_own_writes(prepared: Transacted) -> bool:
    """Return whether a group's result has keys whose index is only known once they are resolved."""
    return any(pair.modify_index == prepared.index for _, pair in prepared.keys)


def at_index(prepared: Transacted, resolved: int) -> Transacted:
    """Return a group's result with the index at which its writes were resolved."""

    def final(index: int) -> int:
        return resolved if index == prepared.index else index

    keys = (
        (step, replace(pair, create_index=final(pair.create_index), modify_index=final(pair.modify_index)))
        for step, pair in prepared.keys
    )
    return replace(prepared, index=resolved, keys=tuple(keys))


def with_reasons(reply: Written, parts: Iterable[Transacted]) -> Written:
    """Restore the reasons of the groups' errors, which the decision's log entry does not hold."""
    known = {(error.code, error.text[:MAX_FAILURE_TEXT]): error.reason for part in parts for error in part.errors}

    def restored[E: (StepError, Failure)](error: E) -> E:
        return replace(error, reason=error.reason or known.get((error.code, error.text), ""))

    if isinstance(reply.result, Transacted):
        return Written(replace(reply.result, errors=tuple(map(restored, reply.result.errors))))
    return Written(restored(reply.result)) if isinstance(reply.result, Failure) else reply
