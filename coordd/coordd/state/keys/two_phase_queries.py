"""The lookups that servers need for two-phase commit, as `machine.two_phase`."""

import hmac

from coordd.access.authorizer import Authorizer
from coordd.messages.command import Command, Step, Transaction
from coordd.messages.footprint import Footprint, footprint
from coordd.messages.keyspace import ListKvEvents
from coordd.messages.query import KvPair, Query, StepError, Transacted
from coordd.messages.shard_map import ShardMap
from coordd.state.access import permissions
from coordd.state.keys import commits, intents, kv, transactions
from coordd.state.keys.schema import CommitRow
from coordd.state.rows import Rows
from coordd.types import Index


class TwoPhaseQueries:
    def __init__(self, rows: Rows) -> None:
        self._rows = rows

    # --- in a group ---------------------------------------------------------------------------------------------------

    @property
    def has_intents(self) -> bool:
        return self._rows.intents.count > 0

    def intents(self) -> list[tuple[str, Index]]:
        """Return each intent's transaction id and index."""
        return self._rows.look("SELECT id, prepared FROM intents ORDER BY prepared", ())

    def is_locked(self, keys: Footprint) -> bool:
        return self.has_intents and intents.is_locked(self._rows, keys)

    def blocks(self, item: Command | Query) -> bool:
        """Return whether a request must wait for an intent. A read of the history need not, because
        resolving an intent adds a later revision."""
        return self.has_intents and not isinstance(item, ListKvEvents) and self.is_locked(footprint(item))

    def is_root_secret(self, token: str) -> bool:
        """Return whether this cluster is a group, and shares this secret with its root cluster."""
        root = self._rows.homes.get("")
        known = self._rows.datacenters.get(root.cluster) if root is not None else None
        return known is not None and hmac.compare_digest(known.token.encode(), token.encode())

    # --- in the root cluster ------------------------------------------------------------------------------------------

    @property
    def shard_map(self) -> ShardMap:
        return self._rows.places

    @property
    def shard_map_index(self) -> int:
        return commits.shard_map_index(self._rows)

    @property
    def paused_until(self) -> int:
        return commits.paused_until(self._rows)

    @property
    def last_commit_index(self) -> Index:
        """Return an index that changes whenever a transaction across groups commits."""
        return self._rows.last_commit_index

    def commit_of(self, group: str, transaction: str) -> CommitRow | None:
        return self._rows.commits.get(group, transaction)

    def commit_ids(self) -> dict[str, list[str]]:
        """Return the transaction ids of all commit records, by group."""
        ids: dict[str, list[str]] = {}
        for group, transaction in self._rows.look("SELECT cluster, id FROM commits", ()):
            ids.setdefault(group, []).append(transaction)
        return ids

    @property
    def has_commits(self) -> bool:
        return self._rows.commits.count > 0

    def denied_reads(self, steps: tuple[Step, ...], authorizer: Authorizer) -> tuple[StepError, ...]:
        """Return an error for each step of a read-only transaction that the token may not run."""
        return permissions.refused_steps(steps, authorizer, lambda step: permissions.required_to_read(self._rows, step))

    def is_persistent(self, pair: KvPair) -> bool:
        """Return whether a key outlives the session that holds it, if any."""
        return kv.is_persistent(self._rows, pair.key, pair.session)

    def read(self, part: Transaction, authorizer: Authorizer) -> Transacted:
        """Run the root's steps of a read-only transaction, whose prefixes may extend into groups."""
        return transactions.read(self._rows, part, authorizer)
