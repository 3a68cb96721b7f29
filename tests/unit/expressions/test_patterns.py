"""Limits on users' regular expressions, checked before the `regex` library compiles them."""

import time
from unittest.mock import Mock

import pytest

from coordd import limits
from coordd.errors import InvalidError
from coordd.expressions import patterns
from coordd.expressions.patterns import Pattern, compile_pattern


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("[[:al-pha:]]", "invalid character class range: `[:al-pha:]`"),
        ("(" * 400 + "a" + ")" * 400, "expression nests too deeply"),
        ("(?:" * 200 + "a" + ")*" * 200, "expression nests too deeply"),
        ("(?=" * 250 + "a" + ")" * 250, "expression nests too deeply"),
        ("(?:a{1000}){1000}", "invalid repeat count: `{1000}`"),
        ("(?:(?:a|b){80}){80,}", "invalid repeat count: `{80,}`"),
        (r"(?:[)\]]{1000}){1000}", "invalid repeat count: `{1000}`"),
        ("a{1000}" * 5, "invalid repeat count: `{1000}`"),
        ("a{600000}", "invalid repeat count: `{600000}`"),
        ("(?x)#[\n(?:a{1000}){1000}", "invalid or unsupported Perl syntax: `(?x`"),
        ("(?#[)(?:a{1000}){1000}", "invalid or unsupported Perl syntax: `(?#`"),
        (r"\p{inf}", r"unknown property: `\p{inf}`"),
        ("(?V1)a", "invalid or unsupported Perl syntax: `(?V`"),
        (")" * 1000, "unexpected ): `" + ")" * 1000 + "`"),
    ],
    ids=lambda value: value[:20],
)
def test_excessive_nesting_and_repetition_are_refused(text: str, fault: str) -> None:
    with pytest.raises(InvalidError) as raised:
        Pattern(text)
    assert raised.value.text == f"error parsing regexp: {fault}"


@pytest.mark.parametrize(
    ("text", "fitting"),
    [
        ("(" * limits.PATTERN.depth + "a" + ")" * limits.PATTERN.depth, "a"),
        ("^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$", "01234567-89ab-cdef-0123-456789abcdef"),
        (r"^(?P<x>[](){}]+)\(\{3\}$", "](({3}"),
        ("^(?i:[[:alpha:](]{2,})$", "A("),
        ("a{1000}", "a" * 1000),
        (r"^\w{1000}$", "a" * 1000),
        ("^.{1,255}$", "a" * 255),
        (r"^\pL{1,64}$", "Zürich"),
        (r"^((25[0-5]|2[0-4]\d|1?\d?\d)\.){3}(25[0-5]|2[0-4]\d|1?\d?\d)$", "10.0.255.1"),
        ("(?i)^(" + "|".join(f"web-{number:03}.a" for number in range(100)) + ")$", "WEB-099.a"),
        (r"\bweb\B", "éweb1"),
        ("(?<=" + "ab" * 100 + ")c$", "ab" * 100 + "c"),
        ("^" + "a" * 64 + "b?$", "a" * 64),
        (r"^[\W\S\D]*$", ""),
    ],
    ids=lambda value: value[:20],
)
def test_ordinary_patterns_are_accepted(text: str, fitting: str) -> None:
    assert Pattern(text).matches(fitting)


def test_timeout_caused_by_other_threads_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    """The timeout of `regex` counts the CPU time of all threads."""
    pattern = Pattern("a+")
    searched = Mock(side_effect=[TimeoutError, TimeoutError, pattern._compiled.search("baa")])
    monkeypatch.setattr(pattern, "_compiled", Mock(search=searched))
    monkeypatch.setattr(time, "thread_time", lambda: 0.0)
    assert pattern.groups("baa") == ("aa",)


def test_refusal_is_cached(monkeypatch: pytest.MonkeyPatch) -> None:
    """A stored invalid pattern would otherwise be parsed again at each request."""
    text = f"a**{time.monotonic()}"
    for _ in range(2):
        with pytest.raises(InvalidError, match="invalid nested repetition"):
            compile_pattern(text)
        monkeypatch.setattr(patterns, "source_of", None)
