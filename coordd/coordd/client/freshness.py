"""The age of a view: how long ago it was last known to be current."""

import math
from collections.abc import Callable

from coordd.client import settings


class Freshness:
    """Records until when a view is known to be current. Times are those of `settings.clock`.

    A server confirms a view every second or two. The view counts as current until the next
    confirmation is overdue, so its age is either 0 or the whole time since the last one.
    """

    __slots__ = ("current_at", "grace_s", "is_confirmed", "on_refusal")

    def __init__(self, now: float | None = None) -> None:
        self.current_at = settings.clock() if now is None else now
        """The view has all changes that were committed before this time. Until the first
        confirmation, it is the time at which the view was requested."""
        self.grace_s = -math.inf
        self.is_confirmed = False
        self.on_refusal: Callable[[], None] | None = None
        """Called each time a busy server refuses the subscription, which the client then retries. It
        must not call the client."""

    def confirm(self, current_at: float, grace_s: float) -> None:
        """Record that the view was current at that time, and is due again `grace_s` later."""
        if current_at >= self.current_at or not self.is_confirmed:
            self.current_at, self.grace_s, self.is_confirmed = current_at, grace_s, True

    def lapse(self) -> None:
        """Let the view age at once, because no confirmation will come."""
        self.grace_s = -math.inf

    def is_current(self, now: float | None = None) -> bool:
        """Return whether the view was confirmed recently enough to count as current."""
        return (settings.clock() if now is None else now) - self.current_at <= self.grace_s

    def age(self, now: float | None = None) -> float:
        """Return the seconds for which the view may have missed changes, or 0 if it is current."""
        now = settings.clock() if now is None else now
        return 0.0 if self.is_current(now) else max(0.0, now - self.current_at)

    def exceeds_at(self, max_age_s: float) -> float:
        """Return when the age will exceed `max_age_s`, unless the view is confirmed again."""
        return self.current_at + max(self.grace_s, max_age_s)
