"""Random regular expressions, compared with Go's recorded results."""

import json
import string

import pytest

from coordd.errors import InvalidError
from coordd.expressions.patterns import Pattern
from tests.compat.go_golden.recording import REGEXES


def test_random_patterns_match_like_go() -> None:
    different = []
    for line in REGEXES.read_text(encoding="utf-8").splitlines():
        pattern, text, new, go = json.loads(line)
        try:
            known = Pattern(pattern, 1.0)
            ours = {"groups": list(known.groups(text)), "replaced": known.replace(new, text)}
        except InvalidError as error:
            ours = {"fault": error.text}
        go = go if "fault" in go else {"groups": [], "replaced": "", **go}
        if ours != go:
            different.append((pattern, text, new, ours, go))
    assert not different


EXCLUDED = {
    r"\W": string.ascii_letters + string.digits + "_",
    r"\W_": string.ascii_letters + string.digits,
    r"A-J\Wl-z": "kK" + string.digits + "_",
    r"\W\p{Lu}": string.digits + "_",
    r"\W\P{Ll}": string.ascii_letters,
    r"\W[:lower:]": string.digits + "_",
    r"\D": string.digits,
    "[:^alpha:]": string.ascii_letters,
    "[:^lower:]": string.ascii_letters,
    "[:^upper:]": string.ascii_letters,
    "[:^xdigit:]": string.hexdigits,
    "[:^ascii:]": string.printable,
}


@pytest.mark.parametrize("members", EXCLUDED)
def test_negated_class_ignores_case_like_go(members: str) -> None:
    """Go adds the other case to a class before it negates the class."""
    text = string.printable + "éÉ\u0130\u0131"
    assert set(Pattern(f"(?i)[{members}]").find_all(text)) == set(text) - set(EXCLUDED[members])
    assert set(Pattern(f"(?i)[^{members}]").find_all(text)) == set(EXCLUDED[members])


@pytest.mark.parametrize(
    ("pattern", "matching"),
    [
        (r"(?i)(^|\W)admin(\W|$)", ["Admin", "db-admin"]),
        (r"(?i)\Wadmin", ["db-admin"]),
        (r"(?i)\W+admin", ["db-admin"]),
        (r"(?i)\Wé", ["db-É"]),
        (r"\W(?i)é", ["db-É"]),
        (r"(?i)^-?[^\W_]+$", ["Admin", "sysadmin", "admins"]),
    ],
)
def test_letter_is_not_a_separator_if_case_is_ignored(pattern: str, matching: list[str]) -> None:
    assert list(filter(Pattern(pattern).matches, ["Admin", "db-admin", "sysadmin", "admins", "db-É", "sé"])) == matching
