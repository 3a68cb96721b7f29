"""Logs the status changes of checks, with a rate limit for each check.

A check gets `MAX_LINES` lines in `WINDOW_S`. If it changes more often, one more line at the end of
that window has its latest status, so the log never ends with an outdated one.
"""

import asyncio
import logging

from coordd.messages.command import CheckStatus

log = logging.getLogger(__name__)

MAX_LINES = 4
WINDOW_S = 60.0
_MAX_OUTPUT_CHARACTERS = 200


class CheckLog:
    def __init__(self) -> None:
        self._windows: dict[str, tuple[int, CheckStatus, str]] = {}
        """By check id: the number of changes in the current window, and the last change."""

    def changed(self, check_id: str, status: CheckStatus, output: str) -> None:
        changes = self._windows[check_id][0] + 1 if check_id in self._windows else 1
        output = output[:_MAX_OUTPUT_CHARACTERS].strip()
        self._windows[check_id] = (changes, status, output)
        if changes == 1:
            asyncio.get_running_loop().call_later(WINDOW_S, self._close_window, check_id)
        if changes <= MAX_LINES:
            level = logging.INFO if status == "passing" else logging.WARNING
            log.log(level, "check %s is now %s: %r", check_id, status, output)

    def _close_window(self, check_id: str) -> None:
        changes, status, output = self._windows.pop(check_id)
        if changes > MAX_LINES:
            log.warning("check %s is now %s, after %d changes in %d s: %r", check_id, status, changes, WINDOW_S, output)
