"""Random regular expressions, compared with Go's recorded results."""

import json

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
