"""Records Go's results: `python -m tests.compat.go_golden.recording`

It needs the Debian packages golang-go, golang-github-masterminds-sprig-dev, golang-github-imdario-mergo-dev and
golang-gopkg-yaml.v2-dev, or their equivalents.
"""

import json
import os
import random
import re
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

HERE = Path(__file__).parent
REGEXES = HERE / "regexes.jsonl"
TEMPLATES = HERE / "templates.jsonl"
TIMES = HERE / "times.jsonl"
MOMENT = datetime(2026, 3, 4, 17, 6, 7, 89_000, tzinfo=UTC)
_COUNT = 1000


def ask_go(questions: list[dict[str, str]]) -> list[dict[str, Any]]:
    environment = {"GOPATH": "/usr/share/gocode", **os.environ, "GO111MODULE": "off"}
    done = subprocess.run(
        ["go", "run", *map(str, HERE.glob("*.go"))],
        input="\n".join(map(json.dumps, questions)),
        capture_output=True,
        text=True,
        env=environment,
    )
    assert done.returncode == 0, done.stderr
    return [json.loads(line) for line in done.stdout.splitlines()]


def record(path: Path, questions: list[dict[str, str]]) -> None:
    answers = ask_go(questions)
    lines = (
        json.dumps([*question.values(), answer], ensure_ascii=False)
        for question, answer in zip(questions, answers, strict=True)
    )
    path.write_text("\n".join(lines) + "\n", encoding="utf-8")


# --- regular expressions ---------------------------------------------------------------------------------------------------

_ATOMS = (
    *("a", "b", "B", "k", "é", " ", "1", "_", ".", ".", "^", "$", "-", ",", "#", "&", "~", "/", "{", "}", "{,2}", "]"),
    *(r"\d", r"\D", r"\s", r"\S", r"\w", r"\W", r"\b", r"\B", r"\A", r"\z", r"\.", r"\x41", r"\x{e9}", r"\101", r"\n"),
    *(r"\t", r"\-", r"\pL", r"\p{Lu}", r"\P{Greek}", r"\p{^L}", r"\Qa.b\E", r"\Q*", r"\_", "[ab]", "[^ab]", "[a-c1]"),
    *("[]a]", "[^]a]", "[a-]", "[-a]", r"[\w-]", r"[^\W\d]", "[[:alpha:]]", "[[:^space:]_]", "[^[:punct:]]", r"[\]^]"),
    *("[&&a]", "[a||b]", "[a--b]", "[[a]", "[~~]", r"[\pL1]", r"[\x00-\x7f]"),
)
_REPETITIONS = ("*", "+", "?", "*?", "+?", "??", "{2}", "{1,2}", "{0,}", "{1,}?")
_WRONG = (
    r"\é",
    r"\q",
    r"\8",
    "[[:foo:]]",
    "[b-a]",
    "[a",
    "(?x)",
    "(?P=n)",
    "(",
    ")",
    "\\",
    "a{2,1}",
    "a{1001}",
    "a**",
    "*",
)
_GROUPS = ("(", "(", "(?:", "(?i:", "(?s:", "(?m:", "(?-i:", "(?i)", "(?U)", "(?im)")
_STRINGS = (
    "",
    "a",
    "ab ab",
    "aB1_",
    "a.b*c",
    "Kk\u212a",
    "é É",
    "a\nb\n",
    "one-two",
    "{,2}",
    "x]&~",
    "\u017fS s",
    "\taé1 b.",
)
_NEW = ("", "-", "$1", "${1}x", "$1x", "$n.", "$$", "\\", "\\1", "<$0>", "${", "$", "${n}", "$9", "\\g<0>")


def _pattern(rng: random.Random, depth: int = 0) -> str:
    parts = []
    for _ in range(rng.randint(1, 3)):
        part = rng.choice(_WRONG if rng.random() < 0.02 else _ATOMS)
        if depth < 3 and rng.random() < 0.25:
            part = rng.choice(_GROUPS)
            if part.endswith(")"):
                parts.append(part)
                continue
            part += _pattern(rng, depth + 1) + ")"
        parts.append(part + rng.choice(_REPETITIONS) if rng.random() < 0.3 else part)
    if rng.random() < 0.15:
        parts.insert(rng.randint(0, len(parts)), "|")
    return "".join(parts)


def regexes(rng: random.Random) -> Iterator[dict[str, str]]:
    for _ in range(_COUNT):
        yield {"pattern": _pattern(rng), "text": rng.choice(_STRINGS), "new": rng.choice(_NEW)}


# --- templates ------------------------------------------------------------------------------------------------------------

_STRINGS_IN_TEMPLATES = (
    *("", "a", "a b", "yes", "1.5", "007", "0x1f", "a: b", "- x", "#c", "it's", "<a&b>", '"q"', "a\\b", "é", "\t\x01"),
    *("x\ny", "~", "@a", " a", "a ", "a,b", "[x]", "10.0.0.1", "2020-01-01", "a/b/c.d", "Hello-World", "TRUE", "-5"),
    *("1e3", "k: ", "?", "long " * 30 + "text", "a  b " * 30 + ": c", "é\t " * 40),
)
_NUMBERS = ("0", "1", "-7", "42", "3.5", "1234567.5", "1e21", "0.00001", "100000.0", "-0.5", "2500000.25", "99999999.5")
_WHOLE = ("0", "1", "-7", "42", "1234567", "3", "5")
_POINTS = tuple(number for number in _NUMBERS if "." in number)
_FORMS = (
    (_WHOLE, "%v %d %5d %-5d| %05d %+d %x %X %o %b %c %U %#x %.3d"),
    (_POINTS, "%v %f %.2f %8.3f %-8.1f| %08.3f %e %g %+.1f %.3g %6.2f%% %G"),
    (None, "%v %s %q %5s %-5s| %.2s %x %X %5.1s %#v"),
)


def _value_of_json(rng: random.Random, depth: int = 0) -> Any:
    kind, size = rng.random(), rng.randint(0, 3)
    if depth < 3 and kind < 0.25:
        keys = ("a", "b", "c d", "n", "é", "x.y")
        return {rng.choice(keys): _value_of_json(rng, depth + 1) for _ in range(size)}
    if depth < 3 and kind < 0.45:
        return [_value_of_json(rng, depth + 1) for _ in range(size)]
    return rng.choice((*_STRINGS_IN_TEMPLATES, True, False, None, 1.5, 0.25, 1234567.5))


_SHAPES = """
%number / print %number %text %whole %text %number nil true
%form
%map / %list | len / println %text %list
%map | toJSON
%map | toJSONPretty
%map | toYAML
%map | toTOML
%list | toJSON
%list | toYAML
mergeMap %map %map | toJSON
mergeMapWithOverride %map %map | toJSON
html %text / js %text / urlquery %text / len %text / toTitle %text
eq %whole %whole / ne %whole %whole / lt %whole %whole / le %whole %whole / gt %whole %whole
eq %text %text / ne %text %text / lt %text %text / ge %text %text
if %any }}a{{- else if %whole -}} b {{ else }}c{{ end
range $i, $v := %list -}} {{ $i }}={{ $v }},{{ else }}none{{ end
range $i, $v := %map }} {{ $i }}={{ $v }},{{ else -}} none{{ end
with $x := %text }}{{ . }}{{ $x | len }}{{ end }}{{ and %text %whole }}{{ or %text %whole
(%map).a / index %map %text / slice `abcd` %few
%sprig
%sprig
""".strip().splitlines()
"""The text between template braces. A slash starts a new action."""

_SPRIG = {
    "%text": "trim upper lower title nospace quote squote b64enc b32enc sha1sum sha256sum adler32sum regexQuoteMeta atoi "
    "base dir clean ext isAbs",
    "%text %text": "trimAll trimPrefix trimSuffix contains hasPrefix hasSuffix cat splitList split",
    "%text %text %text": "replace dict coalesce all any",
    "%few %text": "repeat indent nindent trunc",
    "-2 %text": "trunc",
    "%text %few %text": "splitn",
    "%whole %whole": "add sub mul max min",
    "%whole": "add1 int float64 toString",
    "%number": "ceil floor toString add1f",
    "%number %number": "addf subf mulf",
    "`[a-c/.]*` %text -1": "regexFindAll",
    "%number %few": "round",
    "%few": "until",
    "%few %whole -2": "untilStep",
    "%text %any": "default",
    "%text %list": "join",
    "%list": "first last rest initial reverse uniq compact toStrings sortAlpha toJson toPrettyJson toRawJson empty",
    "%list %text": "append without",
    "%list %list": "concat",
    "2 %list": "chunk",
    "%map %text": "get hasKey omit pick unset",
    "%map %text %text": "set",
    "%map %map": "merge mergeOverwrite",
}
"""The functions for each list of arguments."""
_CASES = [f"sprig_{name} {given}" for given, names in _SPRIG.items() for name in names.split()]


def _filled(rng: random.Random, name: str) -> str:
    match name:
        case "text":
            return json.dumps(rng.choice(_STRINGS_IN_TEMPLATES), ensure_ascii=False)
        case "number":
            return rng.choice(_NUMBERS)
        case "whole":
            return rng.choice(_WHOLE)
        case "few":
            return str(rng.randint(0, 5))
        case "any":
            return _filled(rng, rng.choice(("text", "whole", "map", "list")))
        case "form":
            fitting, forms = rng.choice(_FORMS)
            return f'printf "{rng.choice(forms.split())}" {rng.choice(fitting) if fitting else _filled(rng, "text")}'
        case "sprig":
            return _template(rng, rng.choice(_CASES))
    while not isinstance(value := _value_of_json(rng), {"map": dict, "list": list}[name]):
        pass
    return f"(parseJSON {json.dumps(json.dumps(value))})"


def _template(rng: random.Random, shape: str) -> str:
    return re.sub("%([a-z]+)", lambda match: _filled(rng, match[1]), shape.replace(" / ", " }} {{ "))


def templates(rng: random.Random) -> Iterator[dict[str, str]]:
    for _ in range(_COUNT):
        yield {"template": f"{{{{ {_template(rng, rng.choice(_SHAPES))} }}}}"}


# --- times ----------------------------------------------------------------------------------------------------------------

_PARTS = (
    *(
        "2006",
        "06",
        "01",
        "1",
        "Jan",
        "January",
        "02",
        "2",
        "_2",
        "002",
        "__2",
        "15",
        "03",
        "3",
        "04",
        "4",
        "05",
        "5",
        "PM",
    ),
    *("pm", "MST", "Z07:00", "Z0700", "Z07", "Z07:00:00", "-07:00", "-0700", "-07", "-070000", "Mon", "Monday", ".000"),
    *(",999", ".0", ".99", "/", ":", " ", "-", "T", "at", "Month", "7", "Feb", ".5", "_"),
)


def layouts(rng: random.Random) -> Iterator[dict[str, str]]:
    for _ in range(_COUNT // 4):
        yield {"layout": "".join(rng.choices(_PARTS, k=rng.randint(1, 6)))}


if __name__ == "__main__":
    record(REGEXES, list(regexes(random.Random(2))))
    record(TEMPLATES, list(templates(random.Random(1))))
    record(TIMES, list(layouts(random.Random(1))))
