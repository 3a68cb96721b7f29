"""User-supplied regular expressions in Go's syntax (`pattern_syntax.py`), within limits on their
compiled size (`pattern_cost.py`) and on the time of their searches.

All patterns of one request share a budget of each kind:

    budget = CompileBudget(limits.EVENT_PATTERNS)
    patterns = [budget.compile(text) for text in texts]
    with search_budget(0.25):
        return all(pattern.matches(name) for pattern in patterns)
"""

import math
import pickle
import re
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial

import regex

from coordd import limits
from coordd.errors import InvalidError
from coordd.expressions.pattern_cost import Source, source_of
from coordd.expressions.pattern_syntax import PatternError
from coordd.limits.limit import MIB, Limit
from coordd.lru import SharedCache

MAX_S = limits.PATTERN_SEARCH_TIME.size / 1000
"""CPU time limit for one search, measured per thread. Matching a name takes microseconds."""
_BUFFER_BYTES_PER_S = 200e6
"""About how fast a search can fill its buffers."""
_ERROR_BYTES = 512
_REFERENCE = re.compile(r"\$(?:\$|(\w+)|\{(\w+)\})")
_SLOW = "the regular expression takes too long: write it without nested repetitions"
_ALL_SLOW = "matching takes too long: use fewer or simpler regular expressions"


class _SearchTime(threading.local):
    left = math.inf
    """The CPU seconds that remain for the calling thread's searches."""


_search_time = _SearchTime()


@contextmanager
def search_budget(seconds: float) -> Iterator[None]:
    """Let searches fail with InvalidError once those in the block have taken this much CPU time.
    The block must not await."""
    before = _search_time.left
    _search_time.left = granted = min(before, seconds)
    try:
        yield
    finally:
        _search_time.left = before - (granted - _search_time.left)


class Pattern:
    def __init__(self, text: str, max_seconds: float = MAX_S, source: Source | None = None) -> None:
        """Compile an expression. `source` is its translation, if known. Raises: InvalidError."""
        self._max_seconds = max_seconds
        source = source or _checked_source(text)
        self.size, self.memory = source.size, source.memory
        try:
            self._compiled = regex.compile(source.text, regex.VERSION0, cache_pattern=False)
        except regex.error as error:
            raise PatternError(f"error parsing regexp: {error.msg}: `{text}`") from error
        except OverflowError as error:  # `regex` reads the name in \p{inf} as a number
            raise PatternError(f"error parsing regexp: unknown property: `{text}`") from error
        finally:
            regex.purge()  # even without its cache, `regex` keeps the text of every pattern

    def groups(self, text: str) -> tuple[str, ...]:
        """Return the first match and its groups, or (). Raises: InvalidError if it takes too long."""
        match = self._search(text)
        return (match[0], *(group or "" for group in match.groups())) if match is not None else ()

    def matches(self, text: str) -> bool:
        """Return whether the expression matches anywhere in the text. Raises: InvalidError if it
        takes too long."""
        return self._search(text) is not None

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
        if _search_time.left <= 0:
            raise InvalidError(_ALL_SLOW)
        began = time.thread_time()
        try:
            while True:
                try:
                    return self._compiled.search(text, at, timeout=self._max_seconds)
                except TimeoutError as error:  # `regex` counts the CPU time of all threads
                    if time.thread_time() - began >= self._max_seconds:
                        raise InvalidError(_SLOW) from error
        finally:
            seconds = time.thread_time() - began
            _search_time.left -= seconds
            if seconds * _BUFFER_BYTES_PER_S > self.memory:
                # `regex` keeps a search's buffers with the pattern. A copy has none, and needs no parsing.
                self._compiled = pickle.loads(pickle.dumps(self._compiled))  # noqa: S301


def _checked_source(text: str) -> Source:
    if len(text) > limits.PATTERN.size:
        raise PatternError(f"error parsing regexp: {limits.PATTERN.too_large}")
    source = source_of(text)
    if source.size > limits.COMPILED_PATTERN.size:
        raise PatternError(f"error parsing regexp: {limits.COMPILED_PATTERN.too_large}")
    return source


def _referred(match: regex.Match[str], reference: re.Match[str]) -> str:
    name = reference[1] or reference[2]
    if name is None:
        return "$"
    with suppress(IndexError):
        return match[int(name) if name.isdecimal() else name] or ""
    return ""


_cache = SharedCache[tuple[str, float], Pattern | str](4 * MIB)
"""Patterns, and the error messages of invalid ones."""


class _OverBudgetError(InvalidError):
    """The pattern is valid, but the request has too many."""


class CompileBudget:
    """Limits the compiled size of all patterns of one request. Cached patterns count too, so that
    every server and agent accepts the same requests."""

    def __init__(self, limit: Limit) -> None:
        self.memory = 0
        """The approximate bytes of the patterns so far."""
        self._limit = limit
        self._size = 0

    def compile(self, text: str, max_seconds: float = MAX_S) -> Pattern:
        """Charge for an expression, and then compile it, with caching. Raises: InvalidError."""
        key = text, max_seconds
        known = _cache.get(key)
        if isinstance(known, str):
            raise PatternError(known)
        if known is not None:
            self._charge(known)
            return known
        try:
            source = _checked_source(text)
            self._charge(source)
            pattern = Pattern(text, max_seconds, source)
        except InvalidError as error:
            if not isinstance(error, _OverBudgetError) and len(text) <= limits.PATTERN.size:
                _cache.put(key, error.text, _ERROR_BYTES + sys.getsizeof(text) + sys.getsizeof(error.text))
            raise
        _cache.put(key, pattern, pattern.memory + sys.getsizeof(text))
        return pattern

    def _charge(self, pattern: Pattern | Source) -> None:
        self._size += pattern.size
        self.memory += pattern.memory
        if self._size > self._limit.size:
            raise _OverBudgetError(self._limit.too_large)


def compile_pattern(text: str, max_seconds: float = MAX_S) -> Pattern:
    """Compile a request's only expression, with caching. Raises: InvalidError."""
    return CompileBudget(limits.COMPILED_PATTERN).compile(text, max_seconds)
