r"""Translates Go's regular expressions, which Consul's users write, for the package `regex`.

The two look alike but differ in meaning. In Go `\d`, `\w`, `\b` and `[[:alpha:]]` only know ASCII,
`$` is the very end of the text, a flag applies from its place on, and `{,3}` is plain text. So each
part is written in a form that has only one meaning:

    ^\w+$   ->   \A[0-9A-Z\_a-z]+\Z

Features that only `regex` has are accepted too. One difference remains: the text of a group that is
repeated and may be empty. `regex` calls itself for each nested group, so nesting is limited here.
`pattern_cost.py` limits the size.
"""

import re
from collections.abc import Iterator, Mapping
from enum import Enum, auto
from typing import NamedTuple, TypeAlias

from coordd import limits
from coordd.errors import InvalidError

_LAST = 0x10FFFF

_Ranges: TypeAlias = tuple[tuple[int, int], ...]
"""The first and the last character of each range, in order."""


def _ranges(text: str) -> _Ranges:
    """Return the ranges for pairs of characters, such as `09AZ`."""
    return tuple((ord(first), ord(last)) for first, last in zip(text[::2], text[1::2], strict=True))


def _complement(ranges: _Ranges) -> _Ranges:
    ends = [-1, *(last for _, last in ranges)]
    starts = [*(first for first, _ in ranges), _LAST + 1]
    return tuple((end + 1, start - 1) for end, start in zip(ends, starts, strict=True) if end + 1 < start)


_CLASSES: Mapping[str, _Ranges] = {
    name: _ranges(text)
    for name, text in {
        "alnum": "09AZaz",
        "alpha": "AZaz",
        "ascii": "\0\x7f",
        "blank": "\t\t  ",
        "cntrl": "\0\x1f\x7f\x7f",
        "digit": "09",
        "graph": "!~",
        "lower": "az",
        "print": " ~",
        "punct": "!/:@[`{~",
        "space": "\t\r  ",
        "upper": "AZ",
        "word": "09AZ__az",
        "xdigit": "09AFaf",
    }.items()
}
_PERL: Mapping[str, _Ranges] = {"d": _CLASSES["digit"], "s": _ranges("\t\n\f\r  "), "w": _CLASSES["word"]}
_ANCHORS = {"A": r"(?:\A)", "z": r"(?:\Z)", "Z": r"(?:\Z)", "b": r"(?a:\b)", "B": r"(?a:\B)"}
_METACHARACTERS = {".": ("s", r"[\s\S]", r"[^\n]"), "^": ("m", "(?m:^)", r"(?:\A)"), "$": ("m", "(?m:$)", r"(?:\Z)")}
"""For each metacharacter: the flag that affects it, and its translation with and without that
flag."""
_NO_FIRST_SET = "(?=.?)"
"""`regex` skips ahead to a character that can begin a match, and folds all such characters if one part
ignores case. That would undo `_folded`. It does not skip if a match can begin with this lookahead."""
_CONTROLS = {"a": 7, "f": 12, "t": 9, "n": 10, "r": 13, "v": 11}

_GROUP = re.compile(
    r"\(\?(?:(?P<look><?[=!])|P?<(?P<name>\w+)>|(?P<on>[imsU]*)(?:-(?P<off>[imsU]+))?(?P<end>[:)]))", re.ASCII
)
_NO_GROUP = re.compile(r"\(\?(?:P?<[^>]*>?|[imsU-]*.?)", re.DOTALL)
"""Matches the text to quote in the error for an unsupported group."""
_COUNT = re.compile(r"\{(\d{1,9})(?:(,)(\d{0,9}))?\}", re.ASCII)
_NUMBER = re.compile(r"\\(?:x\{([0-9A-Fa-f]+)\}|x([0-9A-Fa-f]{2})|(0[0-7]{0,2}|[1-7][0-7]{1,2}))")
_PROPERTY = re.compile(r"\\[pP](?:\{\^?\w+\}|[A-Z])", re.ASCII)
_CASED_PROPERTY = re.compile(r"(?<=[{^])L[ul](?=\})")
_NAMED_CLASS = re.compile(r"\[:(\^?)(.*?):\]", re.DOTALL)


class Kind(Enum):
    CHARACTER = auto()
    """Matches exactly one character."""
    OPEN = auto()
    CLOSE = auto()
    REPEAT = auto()
    OTHER = auto()
    """An anchor, a backreference or `|`."""


class Part(NamedTuple):
    kind: Kind
    text: str


class _Open(NamedTuple):
    """A group that is not closed yet."""

    flags: frozenset[str]
    """The flags that apply after the group."""
    size: int
    """Size of what precedes it in the surrounding group."""


def translate(text: str) -> Iterator[Part]:
    """Translate a Go expression for `regex`. Raises: InvalidError with Go's message."""
    return _Translation(text).parts()


class PatternError(InvalidError):
    """An expression can't be compiled."""


def _syntax_error(what: str, part: str) -> PatternError:
    return PatternError(f"error parsing regexp: {what}: `{part}`")


class _Translation:
    def __init__(self, text: str) -> None:
        self._text = text
        self._at = 0
        self._flags: frozenset[str] = frozenset()
        self._groups: list[_Open] = []
        self._captures: list[str] = []
        """Numbers of the groups that backreferences may use."""
        self._size = 0
        """Size of the current group so far, excluding its last part."""
        self._last = 0
        """Size of the last part."""
        self._has_complement = False
        r"""Whether the current part has a negated ASCII class, such as `\W`."""

    def parts(self) -> Iterator[Part]:
        repeated = ""
        """The repetition operator on the last part, if any."""
        while self._at < len(self._text):
            begin, char = self._at, self._text[self._at]
            if char in "*+?" or (char == "{" and _COUNT.match(self._text, begin)):
                part = self._repetition()
                written = self._text[begin : self._at]
                if repeated:
                    raise _syntax_error("invalid nested repetition operator", repeated + written)
                if not self._last:
                    raise _syntax_error("missing argument to repetition operator", written)
                repeated = written
                yield Part(Kind.REPEAT, part)
                continue
            repeated, self._has_complement = "", False
            if char == "(":
                if opening := self._open():
                    yield Part(Kind.OPEN, opening)
            elif char == ")":
                yield Part(Kind.CLOSE, self._close())
            elif self._text.startswith("\\Q", begin):
                yield from self._quoted()
            else:
                self._add(1)
                atom = self._part(char)
                if self._has_complement and "i" in self._flags and self._text.startswith("[^", begin):
                    yield Part(Kind.OTHER, _NO_FIRST_SET)
                yield atom
        if self._groups:
            raise _syntax_error("missing closing )", self._text)

    def _add(self, size: int) -> None:
        self._size, self._last = self._size + self._last, size

    def _require_small(self, repetition: str) -> None:
        if sum(group.size for group in self._groups) + self._size + self._last > limits.PATTERN_ATOMS.size:
            raise _syntax_error("invalid repeat count", repetition)

    def _repetition(self) -> str:
        """Translate `*`, `{2,3}` and the like, including a trailing `?` for non-greedy matching."""
        text, begin = self._text, self._at
        count = _COUNT.match(text, begin)
        self._at = count.end() if count else begin + 1
        operator = text[begin : self._at]
        if count is not None:
            minimum, maximum = int(count[1]), int(count[3] or count[1])
            if max(minimum, maximum) > limits.PATTERN_REPEAT.size or maximum < minimum:
                raise _syntax_error("invalid repeat count", operator)
            self._last *= max(1, maximum)
            self._require_small(operator)
        is_lazy = text.startswith("?", self._at)
        self._at += is_lazy
        return operator + "?" * (is_lazy != ("U" in self._flags))

    def _open(self) -> str:
        match, flags = None, self._flags
        if self._text.startswith("(?", self._at):
            match = _GROUP.match(self._text, self._at)
            if match is None:
                shown = _NO_GROUP.match(self._text, self._at)
                raise _syntax_error("invalid or unsupported Perl syntax", shown[0] if shown else "(?")
            flags = (flags | set(match["on"] or "")) - set(match["off"] or "")
            if match["end"] == ")":  # the flags apply to the rest of this group
                self._at, self._flags = match.end(), flags
                return ""
        self._at = match.end() if match else self._at + 1
        self._groups.append(_Open(self._flags, self._size + self._last))
        if len(self._groups) > limits.PATTERN.depth:
            raise PatternError("error parsing regexp: expression nests too deeply")
        self._flags, self._size, self._last = flags, 0, 0
        if match is None or match["name"]:
            self._captures.append(str(len(self._captures) + 1))
        if match is None:
            return "("
        return f"(?P<{match['name']}>" if match["name"] else f"(?{match['look'] or ':'}"

    def _close(self) -> str:
        if not self._groups:
            raise _syntax_error("unexpected )", self._text)
        self._at += 1
        before = self._groups.pop()
        self._flags, self._size, self._last = before.flags, before.size, self._size + self._last + 1
        return ")"

    def _quoted(self) -> Iterator[Part]:
        """Translate the text from `\\Q` to `\\E`, or to the end."""
        end = self._text.find("\\E", self._at)
        for char in self._text[self._at + 2 : end if end >= 0 else None]:
            self._add(1)
            yield self._folded(_character(ord(char)))
        self._at = end + 2 if end >= 0 else len(self._text)

    def _folded(self, members: str) -> Part:
        # A complement has all non-ASCII characters, and `regex` would fold some of them to i, k and s.
        is_folded = "i" in self._flags and not self._has_complement
        return Part(Kind.CHARACTER, f"(?i:{members})" if is_folded else members)

    def _ascii_class(self, ranges: _Ranges, *, negated: bool) -> str:
        """Translate a class of `_CLASSES` or `_PERL` to the content of brackets."""
        if not negated:
            return _written(ranges)
        if "i" in self._flags and ranges in (_CLASSES["lower"], _CLASSES["upper"]):
            ranges = _CLASSES["alpha"]  # Go adds the other case before it negates
        self._has_complement = True
        return _written(_complement(ranges))

    def _part(self, sign: str) -> Part:
        """Translate an atom that matches one character, or an anchor."""
        if sign == "[":
            return self._folded(self._class())
        if sign == "\\":
            return self._escape()
        self._at += 1
        if sign == "|":
            self._add(0)
            return Part(Kind.OTHER, "|")
        if sign in _METACHARACTERS:
            flag, with_flag, without = _METACHARACTERS[sign]
            return Part(Kind.CHARACTER if sign == "." else Kind.OTHER, with_flag if flag in self._flags else without)
        return self._folded(_character(ord(sign)))

    def _escape(self) -> Part:
        char = self._text[self._at + 1 : self._at + 2]
        if char in _ANCHORS:
            self._at += 2
            return Part(Kind.OTHER, _ANCHORS[char])
        if char in self._captures and not _NUMBER.match(self._text, self._at):
            self._at += 2
            return Part(Kind.OTHER, f"(?:\\{char})")
        members = self._set()
        if members is None:
            return self._folded(_character(self._single()))
        return self._folded(f"[{members}]")

    def _set(self) -> str | None:
        r"""Translate `\d`, `\pL` and the like to the content of brackets, or return None."""
        text, begin = self._text, self._at
        char = text[begin + 1 : begin + 2]
        if text[begin] != "\\" or not char:
            return None
        if char.lower() in _PERL:
            self._at += 2
            return self._ascii_class(_PERL[char.lower()], negated=char.isupper())
        if char in "pP":
            named = _PROPERTY.match(text, begin)
            if named is None:
                raise _syntax_error("invalid character class range", text[begin : begin + 3])
            self._at = named.end()
            return named[0]
        return None

    def _single(self) -> int:
        """Read one character, which may be written as an escape."""
        text, begin = self._text, self._at
        if text[begin] != "\\":
            self._at += 1
            return ord(text[begin])
        char = text[begin + 1 : begin + 2]
        if not char:
            raise _syntax_error("trailing backslash at end of expression", "")
        if number := _NUMBER.match(text, begin):
            self._at = number.end()
            code = int(number[3], 8) if number[3] else int(number[1] or number[2], 16)
            if code <= _LAST:
                return code
        elif char in _CONTROLS or (char.isascii() and not char.isalnum()):
            self._at += 2
            return _CONTROLS.get(char, ord(char))
        raise _syntax_error("invalid escape sequence", text[begin : begin + 2])

    def _class(self) -> str:
        text, begin = self._text, self._at
        negated = text.startswith("^", begin + 1)
        self._at = first = begin + 1 + negated
        parts = []
        ranges: list[tuple[int, int]] = []
        while self._at == first or not text.startswith("]", self._at):
            if self._at >= len(text):
                raise _syntax_error("missing closing ]", text[begin:])
            if named := _NAMED_CLASS.match(text, self._at):
                if named[2] not in _CLASSES:
                    raise _syntax_error("invalid character class range", named[0])
                self._at = named.end()
                ranges += () if named[1] else _CLASSES[named[2]]
                parts.append(self._ascii_class(_CLASSES[named[2]], negated=bool(named[1])))
            elif (members := self._set()) is not None:
                parts.append(members)
            else:
                ranges.append(self._range(begin))
                parts.append(_written((ranges[-1],)))
        self._at += 1
        members = "".join(parts)
        if "i" in self._flags and self._has_complement:  # `_folded` leaves this class as it is
            members = _CASED_PROPERTY.sub("L", members) + _written(_other_case(ranges))
        return f"[{'^' * negated}{members}]"

    def _range(self, begin: int) -> tuple[int, int]:
        """Read a range such as `a-z`, or one character. `begin` is where the class begins."""
        text, start = self._text, self._at
        low = high = self._single()
        if text.startswith("-", self._at) and not text.startswith("-]", self._at):
            self._at += 1
            if self._at >= len(text):
                raise _syntax_error("missing closing ]", text[begin:])
            high = self._single()
            if high < low:
                raise _syntax_error("invalid character class range", text[start : self._at])
        return low, high


def _other_case(ranges: list[tuple[int, int]]) -> _Ranges:
    """Return the ASCII letters of these ranges in the other case."""
    letters = ((max(low, first), min(high, last)) for low, high in ranges for first, last in _CLASSES["alpha"])
    return tuple((low ^ 0x20, high ^ 0x20) for low, high in letters if low <= high)


def _character(code: int) -> str:
    char = chr(code)
    return char if char.isalnum() and char.isascii() else f"\\x{code:02x}" if code < 256 else f"\\U{code:08x}"


def _written(ranges: _Ranges) -> str:
    """Format ranges as the inside of a character class."""
    return "".join(_character(low) if low == high else f"{_character(low)}-{_character(high)}" for low, high in ranges)
