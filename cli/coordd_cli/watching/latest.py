"""Keep the newest results of some queries, for a command that acts on one result after the other.
No I/O: `subscriber.py` performs the actions, and `template_core.py` shows how.

The contract:

- A new result replaces the one before. A slow command misses results in between, but never the last.
- All keys and prefixes are from one state if one transaction can read them (`batches.py`).
- There are at most `max_subscriptions` subscriptions. The remaining queries are polled, and so are
  those whose subscription is refused for a limit, or for spanning Raft groups. That is reported once.
- Rows that the token may no longer read do not count as deleted, because a load balancer would lose
  its servers. They are kept until access is restored, while the other rows keep changing. A prefix is
  kept whole. So a filtered view that lacks something waits for one read of the token's rules (`visibility.py`).
- Results that are older than `WARN_S`, or are that late, are reported once.
"""

import heapq
import math
from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import count
from typing import NamedTuple, Protocol, TypeAlias

from coordd.access.authorizer import Authorizer, authorizer_of
from coordd.client.freshness import Freshness
from coordd.client.protocol import visibility
from coordd.client.protocol.progress import CURRENT_AGAIN, STALE_S, WARN_S, stale_warning
from coordd.errors import BusyError, ConflictError, CoorddError, DeniedError, NoLeaderError, NoPathError, RequestError
from coordd.messages.client import Consistency, ReadResult, View
from coordd.messages.query import KvList, Query, QueryResult, ResolveToken, TokenRules
from coordd.messages.reasons import LIST_KEEPS_CHANGING
from coordd.types import Index
from coordd_cli.watching.batches import Planner, datacenter_of, divide, in_datacenter, is_batch, local_part
from coordd_cli.watching.remote import AnyQuery, RemoteQuery
from coordd_cli.watching.topology import TopologyQuery

MAX_SUBSCRIPTIONS, MAX_HTTP_SUBSCRIPTIONS = 256, 64
"""Over HTTP each takes a thread and a connection, of which an agent allows 200 for each host."""
MAX_POLLS_IN_FLIGHT = 6
MIN_POLL_S, MAX_POLLS_PER_S = 2.0, 500
CHECK_S = 1.0
"""How often ages are checked, and failed reads are repeated."""
RECHECK_RULES_S = 5.0
"""How often the rules are read while they hide a result. A grant need not change that result."""


class Subscribe(NamedTuple):
    """Subscribe, call `subscribed`, and pass each view and the final error to `received`."""

    number: int
    query: AnyQuery


class Unsubscribe(NamedTuple):
    number: int


class Read(NamedTuple):
    """Read once, and pass the result or the error to `received`."""

    number: int
    query: Query | RemoteQuery
    consistency: Consistency = "default"
    timeout_s: float | None = None
    """None for the client's own."""


class Note(NamedTuple):
    """Print a warning."""

    text: str


Action: TypeAlias = Subscribe | Unsubscribe | Read | Note
Reply: TypeAlias = View | ReadResult


class Subscription(Protocol):
    @property
    def freshness(self) -> Freshness: ...

    @property
    def error(self) -> CoorddError | None: ...


@dataclass(frozen=True, slots=True)
class Result:
    value: QueryResult
    index: Index
    origin: int
    """Results with the same origin are from one state."""
    is_hidden: bool = False
    """Whether the value is empty because the token may read nothing that the query covers."""
    is_outdated: bool = False
    """Whether the value has rows from before the token lost a permission."""


class _Arrival(NamedTuple):
    serial: int
    reply: Reply
    at: float


@dataclass(frozen=True)
class _Rules:
    value: TokenRules
    index: Index
    authorizer: Authorizer


@dataclass(eq=False)
class _Feed:
    """A source, which is subscribed to or polled."""

    source: AnyQuery
    queries: tuple[AnyQuery, ...]
    is_polled: bool
    consistency: Consistency = "default"
    """Of its polls."""
    number: int = 0
    """Of the subscription or the next poll."""
    subscription: Subscription | None = None
    newest: _Arrival | None = None
    applied: int = 0
    """The serial of the last arrival that became the queries' results."""
    opened_under: TokenRules | None = None
    """The rules that were read just before the source was opened again."""
    failing_since: float = math.inf
    final_error: CoorddError | None = None


class _RulesRead(NamedTuple):
    datacenter: str
    arrivals: list[tuple[_Feed, _Arrival]]
    """The views that arrived before the read began, which its result is therefore not older than."""


class Latest:
    """The newest result of each query. Call `step` after each event, and at `next_deadline`.

    With `lasting`, an unreachable datacenter is not an error, because it may come back.
    `about_token` names the token in messages. Unless `consistency` is "stale", the caller must call
    `begin_consistent_reads` before it acts on the results. If such a read fails, "consistent" makes
    that an error, and "default" falls back to subscriptions in that datacenter. The wait for the
    first results counts toward `fallback_after_s`, the timeout of those reads with "default".
    """

    def __init__(
        self,
        *,
        lasting: bool = True,
        about_token: str = "",
        max_subscriptions: int = MAX_HTTP_SUBSCRIPTIONS,
        consistency: Consistency = "stale",
        fallback_after_s: float = WARN_S,
    ) -> None:
        self.results: dict[AnyQuery, Result] = {}
        self.errors: dict[AnyQuery, CoorddError] = {}
        """The queries that have failed permanently."""
        self.version = 0
        """Rises whenever a result or an error changes."""
        self.is_filtered = False
        """Whether ACLs have filtered any result."""
        self._lasting, self._about_token, self._max_subscriptions = lasting, about_token, max_subscriptions
        self._consistency, self._reads_consistently = consistency, False
        self._fallback_after_s, self._started_at = fallback_after_s, math.inf
        self._consistent_timeout_s: float | None = None
        self._fallback_datacenters: set[str] = set()
        """Where a linearizable read has failed, so that subscriptions serve the results."""
        self._planner = Planner()
        self._wanted: frozenset[AnyQuery] = frozenset()
        self._suspended: dict[AnyQuery, Result] = {}
        """The last results of queries that were dropped, and may come back."""
        self._must_plan = False
        self._numbers = count(1)
        self._feeds: dict[AnyQuery, _Feed] = {}
        self._by_number: dict[int, _Feed] = {}
        self._unanswered: set[_Feed] = set()
        self._polls: list[tuple[float, int]] = []
        """A heap of the times and numbers of the next polls."""
        self._polls_in_flight: set[int] = set()
        self._poll_s = MIN_POLL_S
        self._rules_due: dict[_Feed, float] = {}
        """The feeds whose newest view needs the rules, and when to read them."""
        self._rules_reads: dict[int, _RulesRead] = {}
        self._rules: _Rules | None = None
        self._actions: list[Action] = []
        self._reported: set[object] = set()
        self._last_error: CoorddError | None = None
        self._check_at = -math.inf

    @property
    def is_complete(self) -> bool:
        """Return whether each query has a result or an error from its present source, or an
        earlier result while that source is unreachable."""
        return not self._unanswered and not self._must_plan

    @property
    def _awaits_consistent_reads(self) -> bool:
        return self._consistency != "stale" and not self._reads_consistently

    @property
    def next_deadline(self) -> float:
        may_poll = self._polls and len(self._polls_in_flight) < MAX_POLLS_IN_FLIGHT
        return min(self._check_at, self._polls[0][0] if may_poll else math.inf)

    def follow(self, queries: Iterable[AnyQuery], now: float, *, is_final: bool = True) -> None:
        """Follow these queries, and forget all others. Unless the set `is_final`, the others may come
        back, and keep their protection against lost permissions."""
        self._started_at = min(self._started_at, now)
        if (wanted := frozenset(queries)) != self._wanted:
            for query in self._wanted - wanted:
                if result := self.results.pop(query, None):
                    self._suspended[query] = result
                self.errors.pop(query, None)
                self._reported.discard(("lost", query))
            self._wanted = wanted
            self._plan(now)
        if is_final:
            self._suspended = {query: result for query, result in self._suspended.items() if query in wanted}

    def token_changed(self, now: float) -> None:
        """Open all sources again, and keep their results. The new token's rules can't explain what
        a view of the old token lacks. Call this before passing on any reply to the new token."""
        for feed in self._feeds.values():
            if feed.final_error is None:
                self._close(feed)
                self._open(feed, now)
        self._check_at = now + CHECK_S  # the ages are unknown until `subscribed`

    def reconnected(self, max_subscriptions: int, now: float) -> None:
        """Plan and open all sources again, for a new connection. The results stay."""
        self._max_subscriptions = max_subscriptions
        self._restart(now)

    def begin_consistent_reads(self, now: float) -> bool:
        """Drop all results and use linearizable reads from now on, if `consistency` still requires
        that. Return whether the results were dropped.

        A failed linearizable read is not repeated. Until this call, the subscriptions wait for data
        without a deadline, as a host that boots needs."""
        if not self._awaits_consistent_reads:
            return False
        self._reads_consistently, self.results, self._suspended = True, {}, {}
        if self._consistency == "default":
            remaining_s = self._started_at + self._fallback_after_s - now
            self._consistent_timeout_s = min(self._fallback_after_s, max(STALE_S, remaining_s))
        self._restart(now)
        return True

    def subscribed(self, number: int, subscription: Subscription) -> None:
        if feed := self._by_number.get(number):
            feed.subscription = subscription

    def received(self, number: int, reply: Reply | CoorddError, now: float) -> None:
        """Take a view, a read's result, or an error."""
        self._polls_in_flight.discard(number)
        if rules_read := self._rules_reads.pop(number, None):
            self._on_rules(rules_read, reply, now)
        elif feed := self._by_number.get(number):
            if feed.is_polled:
                is_first = isinstance(reply, CoorddError) and feed in self._unanswered
                heapq.heappush(self._polls, (now + (CHECK_S if is_first else self._poll_s), number))
            if isinstance(reply, CoorddError):
                self._on_error(feed, reply, now)
            elif self._planner.accepts(feed.source, reply.value):
                self._reported.discard(("no path", datacenter_of(feed.source)))
                feed.newest, feed.failing_since = _Arrival(next(self._numbers), reply, now), math.inf
                self._apply(feed, feed.newest, None, now)
            else:
                self._must_plan = True

    def step(self, now: float) -> list[Action]:
        """Return what to do now."""
        if self._must_plan:
            self._plan(now)
        if now >= self._check_at:
            self._check_at = now + CHECK_S
            self._poll_refused_subscriptions(now)
            self._actions += self.check_age(now)
        self._read_rules(now)
        while self._polls and self._polls[0][0] <= now and len(self._polls_in_flight) < MAX_POLLS_IN_FLIGHT:
            if feed := self._by_number.get(number := heapq.heappop(self._polls)[1]):
                self._polls_in_flight.add(number)
                timeout_s = self._consistent_timeout_s if feed.consistency == "consistent" else None
                self._actions.append(Read(number, feed.source, feed.consistency, timeout_s))  # type: ignore[arg-type]  # no topology
        actions, self._actions = self._actions, []
        return actions

    def _report(self, subject: object, text: str) -> None:
        if subject not in self._reported:
            self._reported.add(subject)
            self._actions.append(Note(text))

    # --- sources ------------------------------------------------------------------------------------------------------

    def _restart(self, now: float) -> None:
        for feed in self._feeds.values():
            self._close(feed)
        self._feeds, self._unanswered = {}, set()
        self._plan(now)
        self._check_at = now + CHECK_S  # the ages are unknown until `subscribed`

    def _plan(self, now: float) -> None:
        self._must_plan = False
        plan = self._planner.plan(self._wanted)
        for source in [source for source in self._feeds if source not in plan]:
            self._remove(source)
        free = self._max_subscriptions - sum(not feed.is_polled for feed in self._feeds.values())
        for source, queries in plan.items():
            is_consistent = self._reads_consistently and datacenter_of(source) not in self._fallback_datacenters
            is_polled = (free <= 0 or is_consistent) and not isinstance(source, TopologyQuery)
            if source not in self._feeds:
                usual: Consistency = "stale" if datacenter_of(source) else "default"
                consistency: Consistency = "consistent" if is_consistent and is_polled else usual
                feed = self._feeds[source] = _Feed(source, queries, is_polled, consistency)
                self._unanswered.add(feed)
                self._open(feed, now)
                free -= not is_polled
            elif (feed := self._feeds[source]).queries != queries:
                self._change_queries(feed, queries, now)
        polled = sum(feed.is_polled for feed in self._feeds.values())
        self._poll_s = max(MIN_POLL_S, polled / MAX_POLLS_PER_S)
        if polled and self._lasting:
            self._report(
                "polled",
                f"{len(plan):,} queries exceed the limit of {self._max_subscriptions} subscriptions for one command; "
                f"the others are polled every {self._poll_s:.0f} s",
            )

    def _remove(self, source: AnyQuery) -> None:
        self._close(feed := self._feeds.pop(source))
        self._unanswered.discard(feed)

    def _change_queries(self, feed: _Feed, queries: tuple[AnyQuery, ...], now: float) -> None:
        feed.queries = queries
        self._unanswered.add(feed)
        if feed.final_error is not None:
            self._fail(feed, feed.final_error)
        elif feed.newest is not None:
            self._apply(feed, feed.newest, None, now)

    def _open(self, feed: _Feed, now: float) -> None:
        feed.number = next(self._numbers)
        self._by_number[feed.number] = feed
        if feed.is_polled:
            heapq.heappush(self._polls, (now, feed.number))
        else:
            self._actions.append(Subscribe(feed.number, feed.source))

    def _close(self, feed: _Feed) -> None:
        if self._by_number.pop(feed.number, None) and not feed.is_polled:
            self._actions.append(Unsubscribe(feed.number))
        self._rules_due.pop(feed, None)
        feed.subscription = feed.newest = None

    def _poll_refused_subscriptions(self, now: float) -> None:
        for feed in self._feeds.values():
            error = feed.subscription.error if feed.subscription else None
            if isinstance(error, BusyError) and feed.newest is None and not isinstance(feed.source, TopologyQuery):
                self._poll_instead(feed, error, now)

    def _poll_instead(self, feed: _Feed, refusal: CoorddError, now: float) -> None:
        self._report(type(refusal), f"a subscription was refused: {refusal}; polling instead")
        self._close(feed)
        feed.is_polled = True
        self._open(feed, now)

    def _is_transient(self, feed: _Feed, error: CoorddError) -> bool:
        if isinstance(error, NoPathError) and self._lasting and (datacenter := datacenter_of(feed.source)):
            self._report(("no path", datacenter), f"there is no path to datacenter {datacenter}; waiting for one")
            return True
        if isinstance(error, ConflictError) and error.reason == LIST_KEEPS_CHANGING and self._lasting:
            return True
        return error.retryable

    def _on_error(self, feed: _Feed, error: CoorddError, now: float) -> None:
        is_refused_batch = (
            is_batch(feed.source) and isinstance(error, RequestError) and type(error) not in (DeniedError, NoPathError)
        )
        if feed.consistency == "consistent" and (error.retryable or not is_refused_batch):
            self._on_failed_consistent_read(feed, error, now)
        elif self._is_transient(feed, error) and (feed.is_polled or isinstance(error, NoPathError)):
            self._last_error = error
            feed.failing_since = min(feed.failing_since, now) if feed.is_polled else math.inf
            if all(query in self.results for query in feed.queries):  # from the source that this one replaces
                self._unanswered.discard(feed)
        elif is_refused_batch:
            self._planner.refuse(feed.source)
            self._must_plan = True
        elif isinstance(local_part(feed.source), KvList) and isinstance(error, ConflictError) and not feed.is_polled:
            # A prefix that spans Raft groups can be read, but not watched.
            self._poll_instead(feed, error, now)
        else:
            self._fail(feed, error)

    def _on_failed_consistent_read(self, feed: _Feed, error: CoorddError, now: float) -> None:
        """Give up all pending reads along with this one, because each could take another timeout."""
        if isinstance(error, DeniedError):
            self._fail(feed, error)
        elif self._consistency == "consistent":
            for pending in {feed, *self._unanswered}:
                self._fail(pending, error)
        else:
            self._fallback_datacenters.add(datacenter := datacenter_of(feed.source))
            self._report("fallback", f"warning: using cached data, because a read from the leader failed: {error}")
            for source in [source for source in self._feeds if datacenter_of(source) == datacenter]:
                self._remove(source)
            self._plan(now)

    def _fail(self, feed: _Feed, error: CoorddError) -> None:
        self._close(feed)
        feed.final_error = error
        for query in feed.queries:
            self.results.pop(query, None)
            self.errors[query] = error
        self._unanswered.discard(feed)
        self.version += 1

    # --- results and permissions --------------------------------------------------------------------------------------

    def _last_valid(self, query: AnyQuery) -> QueryResult | None:
        result = self.results.get(query) or self._suspended.get(query)
        return None if result is None or result.is_hidden else result.value

    def _apply(self, feed: _Feed, arrival: _Arrival, rules: _Rules | None, now: float) -> None:
        """Make a view the result of the feed's queries, all at once, unless it must wait for rules."""
        reply = arrival.reply
        self.is_filtered |= reply.filtered
        values = divide(feed.source, feed.queries, reply.value)
        doubtful = [
            query
            for query in (values if reply.filtered else ())
            if visibility.needs_rules(self._last_valid(query), values[query])
        ]
        if doubtful and rules is None:
            self._rules_due[feed] = now
            return
        verdicts = {query: self._classify(rules, query, values[query]) for query in doubtful if rules}
        for query, verdict in verdicts.items():
            if rules and verdict == "lost" and (before := self._last_valid(query)) is not None:
                values[query] = visibility.with_lost_rows(rules.authorizer, local_part(query), before, values[query])
        accepts_loss = any(
            verdicts[query] in ("valid", "lost") and values[query] != self._last_valid(query) for query in doubtful
        )
        if rules and accepts_loss and rules.index > reply.index and feed.opened_under != rules.value:
            # The view may stem from stricter rules, which have been replaced since.
            self._close(feed)
            feed.opened_under = rules.value
            self._open(feed, now)
            return
        feed.applied, feed.opened_under = arrival.serial, None
        for query, value in values.items():
            self._store(query, Result(value, reply.index, arrival.serial), verdicts.get(query, "valid"))
        if feed in self._unanswered:
            self._unanswered.remove(feed)
            self.version += 1
        if arrival is feed.newest:
            self._rules_due.pop(feed, None)
            if any(verdict != "valid" for verdict in verdicts.values()):
                self._rules_due[feed] = now + RECHECK_RULES_S

    def _classify(self, rules: _Rules, query: AnyQuery, value: QueryResult) -> str | DeniedError:
        try:
            return visibility.classify(rules.authorizer, local_part(query), self._last_valid(query), value)
        except DeniedError as error:
            return error

    def _store(self, query: AnyQuery, result: Result, verdict: str | DeniedError) -> None:
        suspended = self._suspended.pop(query, None)
        before = self.results.get(query) or suspended
        if isinstance(verdict, DeniedError):
            self.results.pop(query, None)
            self.version += query not in self.errors
            self.errors[query] = verdict
        elif verdict == "lost" and before is not None:
            is_changed = result.value != before.value
            self.results[query] = replace(result if is_changed else before, origin=result.origin, is_outdated=True)
            self.version += is_changed
            text = (
                f"the token may no longer read all of this {self._about_token}: keeping the last known data "
                "until access is restored, or this command is restarted"
            )
            if Note(text) not in self._actions[-1:]:  # one change of the rules may affect many queries
                self._report(("lost", query), text)
            self._reported.add(("lost", query))
        else:
            self.results[query] = result = replace(result, is_hidden=verdict == "hidden")
            self.version += (
                before is None
                or before.is_outdated
                or (before.value, before.is_hidden) != (result.value, result.is_hidden)
            )
            self.errors.pop(query, None)
            self._reported.discard(("lost", query))

    def _read_rules(self, now: float) -> None:
        """Start one read for all views that wait for a datacenter's rules."""
        busy = {read.datacenter for read in self._rules_reads.values()}
        due: dict[str, list[tuple[_Feed, _Arrival]]] = {}
        for feed, at in self._rules_due.items():
            if at <= now and feed.newest is not None and (datacenter := datacenter_of(feed.source)) not in busy:
                due.setdefault(datacenter, []).append((feed, feed.newest))
        for datacenter, arrivals in due.items():
            self._rules_reads[number := next(self._numbers)] = _RulesRead(datacenter, arrivals)
            # Without a leader, old rules are good enough for first results, from which nothing is gone.
            is_first = not any(self._last_valid(query) for feed, _ in arrivals for query in feed.queries)
            query = in_datacenter(datacenter, ResolveToken())
            if is_first and any(now - arrival.at >= CHECK_S for _, arrival in arrivals):
                self._actions.append(Read(number, query, "stale"))
            else:
                self._actions.append(Read(number, query, "default", STALE_S if is_first else None))

    def _on_rules(self, read: _RulesRead, reply: Reply | CoorddError, now: float) -> None:
        if not isinstance(reply, CoorddError) and isinstance(value := reply.value, TokenRules):
            known = self._rules.authorizer if self._rules and self._rules.value == value else None
            self._rules = _Rules(value, reply.index, known or authorizer_of(value))
        for feed, arrival in read.arrivals:
            if feed not in self._rules_due or arrival.serial < max(feed.applied, feed.number):
                continue
            if not isinstance(reply, CoorddError):
                self._apply(feed, arrival, self._rules, now)
            elif self._is_transient(feed, reply):
                self._last_error, self._rules_due[feed] = reply, now + CHECK_S
            else:
                self._fail(feed, reply)

    # --- age ----------------------------------------------------------------------------------------------------------

    def _age(self, feed: _Feed, now: float) -> float:
        age = feed.subscription.freshness.age(now) if feed.subscription else max(0.0, now - feed.failing_since)
        is_held = feed.newest is not None and feed.newest.serial > feed.applied and feed in self._rules_due
        return max(age, now - feed.newest.at) if feed.newest and is_held else age

    def _unconfirmed_ages(self, now: float) -> list[float]:
        subscriptions = (feed.subscription for feed in self._feeds.values() if feed.subscription)
        return [each.freshness.age(now) for each in subscriptions if not each.freshness.is_confirmed]

    def awaits_age(self, now: float) -> bool:
        """Return whether the age of a view is still due. An agent sends it after the first view."""
        return not self._awaits_consistent_reads and any(age <= STALE_S for age in self._unconfirmed_ages(now))

    def check_age(self, now: float, *, is_final: bool = False) -> list[Note]:
        """Return a note if the results have become outdated, or current again. `step` does this every `CHECK_S`.
        If no check will follow, a view of unknown age counts as outdated."""
        oldest = max(self._feeds.values(), key=lambda feed: self._age(feed, now), default=None)
        age = self._age(oldest, now) if oldest else 0.0
        is_outdated = age > WARN_S or (is_final and any(each > STALE_S for each in self._unconfirmed_ages(now)))
        if oldest and is_outdated and "stale" not in self._reported:
            self._reported.add("stale")
            error = oldest.subscription.error if oldest.subscription else self._last_error
            reason = f" ({error})" if error and not isinstance(error, NoLeaderError) else ""
            # JSON output defers a warning until the exit, so the note about a wait has no such prefix.
            prefix = "warning: " if self.is_complete and not self._lasting else ""
            return [Note(prefix + stale_warning(age) + reason)]
        if not age and "stale" in self._reported:
            self._reported.remove("stale")
            return [Note(CURRENT_AGAIN)]
        return []
