"""Regular expressions from users, in Go's syntax (`pattern_syntax.py`), with limits of size and
time: a server has only one event loop, and an unlucky one can take for ever."""

import re
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache, partial

import regex

from coordd.errors import InvalidError
from coordd.expressions.pattern_syntax import translate

MAX_SECONDS = 0.01
"""Processor time of this thread for one search. Matching a name takes microseconds."""
MAX_LENGTH = 1024
_REFERENCE = re.compile(r"\$(?:\$|(\w+)|\{(\w+)\})")
_SLOW = "the regular expression takes too long: write it without nested repetitions"


class Pattern:
    def __init__(self, text: str, max_seconds: float = MAX_SECONDS) -> None:
        """Compile an expression. Raises: InvalidError."""
        self._max_seconds = max_seconds
        if len(text) > MAX_LENGTH:
            raise InvalidError(f"error parsing regexp: expression has more than {MAX_LENGTH} characters")
        try:
            self._compiled = regex.compile(translate(text), regex.VERSION0)
        except regex.error as error:
            raise InvalidError(f"error parsing regexp: {error.msg}: `{text}`") from error

        self._is_slow = False
        """Whether a search was given up once. The pattern is not tried again then."""

    def groups(self, text: str) -> tuple[str, ...]:
        """Return the first match and its groups, or (). Raises: InvalidError if it takes too long."""
        found = self._search(text)
        return (found[0], *(group or "" for group in found.groups())) if found is not None else ()

    def matches(self, text: str) -> bool:
        """Return whether the expression matches anywhere in the text. Raises: InvalidError if it
        takes too long."""
        return bool(self.groups(text))

    def replace(self, new: str, text: str) -> str:
        """Replace all matches by `new`. In it `$1`, `${1}` and `${name}` stand for groups, and `$$`
        for a dollar sign. Raises: InvalidError if it takes too long."""
        parts: list[str] = []
        end = 0
        for found in self._each(text):
            parts += text[end : found.start()], _REFERENCE.sub(partial(_referred, found), new)
            end = found.end()
        return "".join(parts) + text[end:]

    def find_all(self, text: str) -> list[str]:
        """Return all matches, which don't overlap. Raises: InvalidError if it takes too long."""
        return [found[0] for found in self._each(text)]

    def _each(self, text: str) -> Iterator[regex.Match[str]]:
        end = at = 0
        while at <= len(text) and (found := self._search(text, at)) is not None:
            if found.end() > end or not found.end():  # Go ignores an empty match directly after another match
                yield found
                end = found.end()
            at = max(found.end(), at + 1)

    def _search(self, text: str, at: int = 0) -> regex.Match[str] | None:
        if self._is_slow:
            raise InvalidError(_SLOW)
        began = time.thread_time()
        while True:
            try:
                return self._compiled.search(text, at, timeout=self._max_seconds)
            except TimeoutError as error:  # `regex` counts the time of all threads, so only this thread's decides
                if time.thread_time() - began >= self._max_seconds:
                    self._is_slow = True
                    raise InvalidError(_SLOW) from error


def _referred(found: regex.Match[str], reference: re.Match[str]) -> str:
    name = reference[1] or reference[2]
    if name is None:
        return "$"
    with suppress(IndexError):
        return found[int(name) if name.isdecimal() else name] or ""
    return ""


def compile_pattern(text: str, max_seconds: float = MAX_SECONDS) -> Pattern:
    """Return the pattern of an expression. Results are cached. Raises: InvalidError."""
    known = _known(text, max_seconds)
    if isinstance(known, str):
        raise InvalidError(known)
    return known


@lru_cache(maxsize=1024)
def _known(text: str, max_seconds: float) -> Pattern | str:
    """Return the pattern, or the reason why it is refused, from a cache."""
    try:
        return Pattern(text, max_seconds)
    except InvalidError as error:
        return error.text
