"""Decide when templates are rendered, their files written and their command run. No I/O.

The contract, beyond that of `latest.py`:

- Files are written only once every template has a result for each of its queries.
- The keys and prefixes in all files of one round are from one state. If they can't be, because one
  transaction can't read them, that is reported once.
- The command runs after a file has changed, and is retried until it succeeds. No file is written
  while it runs. A command that runs for more than `WARN_S` is reported.
- No file is written while any template fails, or uses data that is hidden from the token. Hidden
  data ends the run if no file has been written yet. A fatal fault always ends it.
- Keys that the token may no longer read also hold up all files, which would mix two states.
  Services and nodes don't: their last results are used, so that a load balancer follows the others.
- With `once`, outdated data is reported before it is written.
- A query's error ends the run only if a template needs the query. While results are missing, a
  template may ask for names that it has built from empty values.

`watching/commands/template.py` drives it with threads, and the simulator in virtual time:

    latest = Latest()
    core = TemplateCore([Template(path).render], latest)
    while not core.is_done:
        while actions := core.step(now):         # raises the CoorddError that ends the run
            for action in actions:
                match action:
                    case Subscribe(number, query):
                        open[number] = subscribe(query, partial(latest.received, number))
                        latest.subscribed(number, open[number])      # has .freshness and .error
                    case Unsubscribe(number):
                        open.pop(number).close()
                    case Read(number, query, consistency):
                        ...  # later: latest.received(number, result_or_error, now)
                    case WriteFiles(contents):
                        core.files_written(now, changed=write(contents))
                    case RunCommand():
                        ...  # later: core.command_ended(None or error, now)
                    case Note(text):
                        print(text)
        wait_for_an_event(until=core.next_deadline)
"""

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeAlias

from coordd import limits
from coordd.client.protocol import visibility
from coordd.errors import ConfigError, CoorddError, DeniedError
from coordd.messages.query import QueryResult
from coordd_cli.watching.batches import local_part, reads_keys
from coordd_cli.watching.handler import CommandTimer
from coordd_cli.watching.latest import Action, Latest, Note, Result
from coordd_cli.watching.remote import AnyQuery
from coordd_cli.watching.schedule import Schedule
from coordd_cli.watching.templates import Lookup, Rendering

MAX_PINNED_S = 5.0
_AGE_POLL_S = 0.002
"""No event announces the age of a view."""
_MIXED = (
    f"the keys can't be read in one transaction, which is limited to {limits.TRANSACTION_STEPS.size} keys and "
    "prefixes, 2 MiB, and one Raft group and datacenter: the output may briefly mix old and new values"
)


class WriteFiles(NamedTuple):
    """Write all files whose content differs, or none, and call `files_written` before the next step."""

    contents: tuple[bytes, ...]
    """The output of each template."""


class RunCommand(NamedTuple):
    """Start the command, and call `command_ended` when it has exited or was killed."""

    attempt: int = 1


TemplateAction: TypeAlias = Action | WriteFiles | RunCommand


class TemplateCore:
    """The state of one `coordctl template`.

    `is_due` says that an earlier process has changed a file, and the command has not succeeded
    since. With `once`, failures are raised, because there is no second try.
    """

    def __init__(
        self,
        templates: Sequence[Callable[[Lookup], Rendering]],
        latest: Latest,
        *,
        once: bool = False,
        settle_s: float = 0.0,
        is_due: bool = False,
        command: str = "the command",
    ) -> None:
        self.is_done = False
        """Whether `once` is set, and everything has succeeded."""
        self.renderings: list[Rendering] = []
        self._templates, self._latest, self._once, self._settle_s = templates, latest, once, settle_s
        self._command = command
        self._has_rendered = False
        self._files_match = len(templates) == 1
        """Whether the files are known to be from one round. A crash or a failed write can leave a mix."""
        self._timer: CommandTimer | None = None
        """Set while the command runs."""
        self._schedule = Schedule(is_due=is_due)
        self._render_at = -math.inf
        self._version = latest.version
        self._followed: set[AnyQuery] = set()
        self._pinned: dict[AnyQuery, Result] = {}
        """The results that an incomplete rendering has used. It is completed with them, or else a
        list that keeps changing would keep asking for results that have not arrived."""
        self._pinned_at = -math.inf
        self._has_warned_of_mixing = False
        self._actions: list[TemplateAction] = []

    @property
    def is_due(self) -> bool:
        """Return whether a file has changed since the command last succeeded."""
        return self._schedule.is_due

    @property
    def next_deadline(self) -> float:
        """Return when `step` must be called, unless an event comes first. It may be in the past."""
        may_render = self._timer is None and self._latest.is_complete
        if self._actions or (may_render and self._render_at == math.inf and self._latest.version != self._version):
            return -math.inf
        return min(self._latest.next_deadline, self._render_at if may_render else math.inf)

    def render_again(self) -> None:
        """Render for a reason outside the cluster, such as a changed include file."""
        self._version = -1

    def reload(self, templates: Sequence[Callable[[Lookup], Rendering]]) -> None:
        """Replace the templates, and render them without a delay. The results stay."""
        self._templates, self._render_at = templates, -math.inf

    def step(self, now: float) -> list[TemplateAction]:
        """Return what to do now. Raises: CoorddError if the run must end."""
        if self._actions:
            actions, self._actions = self._actions, []
            return actions
        if self.is_done:
            return []
        if not (self._once and self._timer):  # a single run has no more use for data
            self._actions += self._latest.step(now)
        if self._timer is not None:
            self._actions += [Note(text)] if (text := self._timer.warning(now)) else []
        elif self._latest.is_complete:
            if self._latest.version != self._version:
                self._render_at = min(self._render_at, now + self._settle_s)
            if self._once and self._render_at <= now and self._latest.awaits_age(now):
                self._render_at = now + _AGE_POLL_S
            while self._render_at <= now and self._latest.is_complete:
                self._render(now)
            self._actions += self._latest.step(now)
        actions, self._actions = self._actions, []
        return actions

    def files_written(self, now: float, *, changed: bool, failed: bool = False) -> None:
        """Take the outcome of `WriteFiles`. If a file has `failed`, all are tried again later."""
        self._files_match = not failed
        if self._schedule.should_run(changed=changed) and not failed:
            self._timer = CommandTimer(self._command, now)
            self._actions.append(RunCommand(self._schedule.attempts + 1))
        else:
            self._end_round(now, write_failed=failed)

    def command_ended(self, error: CoorddError | None, now: float) -> None:
        """Take the outcome of `RunCommand`. Raises: `error`, with `once`."""
        self._timer = None
        self._schedule.command_ended(succeeded=error is None)
        if error is not None:
            self._fail(error, ", and will be run again")
        self._end_round(now)

    def _end_round(self, now: float, *, write_failed: bool = False) -> None:
        self.is_done = self._once
        self._render_at = min(self._render_at, self._schedule.end_round(now, write_failed=write_failed))

    def _fail(self, error: CoorddError, what_follows: str = "") -> None:
        if self._once:
            raise error
        self._actions.append(Note(f"{error}{what_follows}"))

    def _render(self, now: float) -> None:
        """Render all templates. Unless that completes the round, `_render_at` stays due."""
        latest = self._latest
        if not self._pinned or now - self._pinned_at > MAX_PINNED_S:
            self._pinned, self._pinned_at, self._version = {}, now, latest.version
        results = latest.results | self._pinned

        def lookup(query: AnyQuery) -> QueryResult | None:
            return result.value if (result := results.get(query)) else None

        self.renderings = [render(lookup) for render in self._templates]
        asked = {query for rendering in self.renderings for query in rendering.queries}
        missing = asked - results.keys()
        if missing and missing <= latest.errors.keys():
            raise latest.errors[min(missing, key=repr)]
        # An incomplete rendering may stop early, and its later queries will be needed again.
        self._followed = asked | {query for query in self._followed if missing and not reads_keys(query)}
        latest.follow(self._followed, now, is_final=not missing)
        is_mixed = len({results[query].origin for query in asked - missing if reads_keys(query)}) > 1
        if missing or (is_mixed and not latest.is_complete):
            keeps_keys = not is_mixed and not any(map(reads_keys, missing))
            self._pinned = {query: results[query] for query in asked - missing if keeps_keys or not reads_keys(query)}
            return
        self._pinned = {}
        if latest.begin_consistent_reads(now):
            return
        self._render_at = math.inf
        if is_mixed and not self._has_warned_of_mixing:
            self._has_warned_of_mixing = True
            self._actions.append(Note(_MIXED))
        if self._once:
            self._actions += latest.check_age(now, is_final=True)
        if errors := self._errors(results):
            self._withhold_files(errors, now)
        else:
            self._has_rendered = True
            contents = (rendering.text.encode(errors="surrogateescape") for rendering in self.renderings)
            self._actions.append(WriteFiles(tuple(contents)))

    def _errors(self, results: dict[AnyQuery, Result]) -> list[CoorddError]:
        """Return the reasons to write no file. A missing permission comes first, because it can cause a fault."""
        queries = [query for rendering in self.renderings for query in rendering.queries]
        if hidden := [local_part(query) for query in queries if results[query].is_hidden]:
            return [visibility.hidden_error(min(hidden, key=repr))]
        if lost := [local_part(query) for query in queries if results[query].is_outdated and reads_keys(query)]:
            return [DeniedError(f"the token may not read all of {visibility.describe(min(lost, key=repr))}")]
        faulty = (rendering for rendering in self.renderings if rendering.fault)
        return [(ConfigError if rendering.is_fatal else CoorddError)(rendering.fault) for rendering in faulty]

    def _withhold_files(self, errors: list[CoorddError], now: float) -> None:
        for error in errors:
            if isinstance(error, ConfigError) or (isinstance(error, DeniedError) and not self._has_rendered):
                raise error
            self._fail(error, "; no file is written")
        if self.is_due and self._files_match:  # the command has failed for the files as they are
            self.files_written(now, changed=False)
