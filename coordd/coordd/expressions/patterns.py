"""User-supplied regular expressions in Go's syntax (`pattern_syntax.py`). Size and time are
limited, because catastrophic backtracking would block the server's only event loop."""

import re
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache, partial

import regex

from coordd.errors import InvalidError
from coordd.expressions.pattern_syntax import translate

MAX_S = 0.01
"""CPU time limit for one search, measured per thread. Matching a name takes microseconds."""
MAX_LENGTH = 1024
_REFERENCE = re.compile(r"\$(?:\$|(\w+)|\{(\w+)\})")
_SLOW = "the regular expression takes too long: write it without nested repetitions"


class Pattern:
    def __init__(self, text: str, max_seconds: float = MAX_S) -> None:
        """Compile an expression. Raises: InvalidError."""
        self._max_seconds = max_seconds
        if len(text) > MAX_LENGTH:
            raise InvalidError(f"error parsing regexp: expression has more than {MAX_LENGTH} characters")
        try:
            self._compiled = regex.compile(translate(text), regex.VERSION0)
        except regex.error as error:
            raise InvalidError(f"error parsing regexp: {error.msg}: `{text}`") from error

        self._is_slow = False
        """Whether a search has timed out. The pattern is then never run again."""

    def groups(self, text: str) -> tuple[str, ...]:
        """Return the first match and its groups, or (). Raises: InvalidError if it takes too long."""
        match = self._search(text)
        return (match[0], *(group or "" for group in match.groups())) if match is not None else ()

    def matches(self, text: str) -> bool:
        """Return whether the expression matches anywhere in the text. Raises: InvalidError if it
        takes too long."""
        return bool(self.groups(text))

    def replace(self, new: str, text: str) -> str:
        """Replace all matches with `new`, in which `$1`, `${1}` and `${name}` refer to groups and
        `$$` is a dollar sign. Raises: InvalidError on timeout."""
        parts: list[str] = []
        end = 0
        for match in self._each(text):
            parts += text[end : match.start()], _REFERENCE.sub(partial(_referred, match), new)
            end = match.end()
        return "".join(parts) + text[end:]

    def find_all(self, text: str) -> list[str]:
        """Return all matches, which don't overlap. Raises: InvalidError if it takes too long."""
        return [match[0] for match in self._each(text)]

    def _each(self, text: str) -> Iterator[regex.Match[str]]:
        end = at = 0
        while at <= len(text) and (match := self._search(text, at)) is not None:
            if match.end() > end or not match.end():  # Go ignores an empty match directly after another match
                yield match
                end = match.end()
            at = max(match.end(), at + 1)

    def _search(self, text: str, at: int = 0) -> regex.Match[str] | None:
        if self._is_slow:
            raise InvalidError(_SLOW)
        began = time.thread_time()
        while True:
            try:
                return self._compiled.search(text, at, timeout=self._max_seconds)
            except TimeoutError as error:  # `regex` counts the CPU time of all threads, but only this thread's matters
                if time.thread_time() - began >= self._max_seconds:
                    self._is_slow = True
                    raise InvalidError(_SLOW) from error


def _referred(match: regex.Match[str], reference: re.Match[str]) -> str:
    name = reference[1] or reference[2]
    if name is None:
        return "$"
    with suppress(IndexError):
        return match[int(name) if name.isdecimal() else name] or ""
    return ""


def compile_pattern(text: str, max_seconds: float = MAX_S) -> Pattern:
    """Compile an expression, with caching. Raises: InvalidError."""
    known = _compile_cached(text, max_seconds)
    if isinstance(known, str):
        raise InvalidError(known)
    return known


@lru_cache(maxsize=1024)
def _compile_cached(text: str, max_seconds: float) -> Pattern | str:
    """Return the pattern, or the error message if it is invalid."""
    try:
        return Pattern(text, max_seconds)
    except InvalidError as error:
        return error.text
