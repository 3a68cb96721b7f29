"""Build a `Tree` from PyYAML's parser events.

PyYAML's loaders would convert scalars, accept duplicate keys, and put no bound on aliases.
"""

import re
from collections.abc import Iterator

import yaml

from coordd import limits
from coordd.settings.confusables import explain_character
from coordd_cli.core.render import shortened
from coordd_cli.keys.sync.tree import Bare, Tree, as_text, leaves

_NODE_SIZE = 16
"""What each node adds to the size of an alias, besides its characters."""
_STANDARD = "tag:yaml.org,2002:"
_STRING_TAGS = ("!", f"{_STANDARD}str")
_TAGS = {
    None,
    *_STRING_TAGS,
    *(_STANDARD + name for name in ("int", "float", "bool", "null", "timestamp", "seq", "map")),
}
_MISPLACED = re.compile(r"^```|(?:^ *|:)(\xa0)", re.MULTILINE)
"""Leftovers of copying from a web page. The parser reports them in a later line, or without a name."""
_HINTS = (
    (r"^<{7} ", "resolve the merge conflict"),
    (r"^ *\{[{%]", "render the template first"),
    (r"[:-] +([@`%]|\*(?!\w))", r"quote a value that begins with \1"),
    (r': +"[^"]*\\', "a backslash in double quotes begins an escape; use single quotes for a path"),
    (r": +[^\s\"'\[{#][^#]*: ", "quote a value that contains ': '"),
)
"""Common mistakes in the line of a syntax error, and their fixes."""
_MAX_HINTED_COLUMNS = 500
_LOADER = yaml.CBaseLoader if yaml.__with_libyaml__ else yaml.BaseLoader
_CONSTANTS = {
    **dict.fromkeys(("True", "TRUE"), "true"),
    **dict.fromkeys(("False", "FALSE"), "false"),
    **dict.fromkeys(("Null", "NULL", "~", ""), "null"),
}
_DECIMAL = re.compile(r"([-+]?[0-9]+)\.([0-9]*)|\.([0-9]+)")


class _YamlBare(Bare):
    def json_spelling(self) -> str:
        """Convert the constants and decimal fractions on which YAML 1.1 and 1.2 agree."""
        if decimal := _DECIMAL.fullmatch(self):
            return f"{decimal[1] or 0}.{decimal[2] or decimal[3] or 0}".removeprefix("+")
        return _CONSTANTS.get(self, self)


def parse_yaml(text: str) -> Tree:
    """Parse the only document that is not empty. Raises: ValueError."""
    # Concatenated files have a byte order mark in the middle, which libyaml counts as indentation.
    if position := text.find("\n\ufeff") + 1:
        line = text.count("\n", 0, position) + 1
        raise ValueError(f"line {line}: {explain_character(text, position)}")
    try:
        return _Builder(yaml.parse(text, _LOADER)).document()
    except yaml.MarkedYAMLError as error:
        raise ValueError(_describe(error, text)) from error
    except OverflowError as error:  # only without libyaml
        raise ValueError("a \\U escape is out of range") from error
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, text.find(chr(error.character))) + 1
        raise ValueError(f"line {line}: YAML does not allow the character U+{error.character:04X}") from error


def _describe(error: yaml.MarkedYAMLError, text: str) -> str:
    mark = error.problem_mark
    assert mark is not None
    if "maximum nesting depth" in str(error.problem):  # libyaml has a limit too, and reads ahead
        return f"line {mark.line + 1}: {limits.SYNC_FILE.too_deep}"
    problem = error.problem
    lines = text.splitlines()
    if "".join(lines[mark.line : mark.line + 1]).lstrip(" ").startswith("\t"):
        problem = "YAML does not allow tabs for indentation; use spaces"
    elif error.context and error.context_mark:
        problem = f"{problem} {error.context} that begins in line {error.context_mark.line + 1}"
    if misplaced := _MISPLACED.search(text):
        number = text.count("\n", 0, misplaced.start()) + 1
        problem = f"{problem}; line {number}: {explain_character(text, misplaced.start(misplaced.lastindex or 0))}"
    else:
        # The parser notices a missing colon only in the next line.
        start = error.context_mark if error.context_mark and "simple key" in str(error.context) else mark
        problem = f"{problem}{_hint(''.join(lines[start.line : start.line + 1]))}"
    return f"line {mark.line + 1}, column {mark.column + 1}: {problem}"


def _hint(line: str) -> str:
    for pattern, hint in _HINTS:
        if match := re.search(pattern, line[:_MAX_HINTED_COLUMNS]):
            return f"; {match.expand(hint)}"
    return ""


def _with_line(event: yaml.Event, problem: str) -> str:
    assert event.start_mark is not None
    return f"line {event.start_mark.line + 1}: {problem}"


def _error(event: yaml.Event, problem: str) -> ValueError:
    return ValueError(_with_line(event, problem))


def _merge(event: yaml.Event, value: Tree) -> dict[str, Tree]:
    """Return the keys that one `<<` merges. In a list, an earlier mapping overrides a later one."""
    merged: dict[str, Tree] = {}
    for table in value if isinstance(value, list) else [value]:
        if not isinstance(table, dict):
            raise _error(event, "<< requires a mapping or a list of mappings")
        merged.update({key: item for key, item in table.items() if key not in merged})
    return merged


def _require_agreement(event: yaml.Event, key: str, first: Tree, last: Tree) -> None:
    """Raise ValueError if a mapping's first and last `<<` disagree on a key, because parsers differ in which they use."""
    if dict(leaves({key: first})) != dict(leaves({key: last})):
        values = f"'{shortened(as_text(first))}' and '{shortened(as_text(last))}'"
        raise _error(event, f"two << merges set '{shortened(key)}' to {values}; write `<<: [*preferred, *fallback]`")


class _Builder:
    def __init__(self, events: Iterator[yaml.Event]) -> None:
        self._events = events
        self._anchors: dict[str, tuple[Tree, int]] = {}
        """The value and expanded size of each anchor."""
        self._size = 0
        self._alias_size = 0

    def document(self) -> Tree:
        document: Tree | None = None
        for event in self._events:
            if isinstance(event, yaml.DocumentStartEvent) and (value := self._node(next(self._events), 0)) != "":
                if document is not None:
                    raise _error(event, "a second document begins; use one file for each document")
                document = value
        return {} if document is None else document

    def _node(self, event: yaml.Event, depth: int) -> Tree:
        if isinstance(event, yaml.AliasEvent):
            return self._alias(event)
        assert isinstance(event, yaml.ScalarEvent | yaml.CollectionStartEvent)
        if depth > limits.SYNC_FILE.depth:
            raise _error(event, limits.SYNC_FILE.too_deep)
        if event.tag not in _TAGS:
            tag = str(event.tag).replace(_STANDARD, "!!")
            raise _error(event, f"unsupported tag {tag}; quote the value if the tag is part of it")
        start = self._size
        self._size += _NODE_SIZE
        value: Tree
        if isinstance(event, yaml.ScalarEvent):
            self._size += len(event.value)
            value = event.value if event.style or event.tag in _STRING_TAGS else _YamlBare(event.value)
        elif isinstance(event, yaml.SequenceStartEvent):
            value = [self._node(item, depth + 1) for item in self._children()]
        else:
            value = self._mapping(depth + 1)
        if event.anchor:
            self._anchors[event.anchor] = value, self._size - start
        return value

    def _children(self) -> Iterator[yaml.Event]:
        while not isinstance(event := next(self._events), yaml.CollectionEndEvent):
            yield event

    def _alias(self, event: yaml.AliasEvent) -> Tree:
        if event.anchor not in self._anchors:
            raise _error(event, f"the alias *{event.anchor} is undefined or recursive")
        value, size = self._anchors[event.anchor]
        self._size += size
        self._alias_size += size
        if self._alias_size > limits.SYNC_ALIASES.size:
            raise _error(event, limits.SYNC_ALIASES.too_large)
        return value

    def _mapping(self, depth: int) -> dict[str, Tree]:
        """Build a mapping. Its own keys override merged ones."""
        own: dict[str, Tree] = {}
        merged: dict[str, Tree] = {}
        overridden: dict[str, tuple[yaml.Event, Tree]] = {}
        for event in self._children():
            name, value = self._node(event, depth), self._node(next(self._events), depth)
            if not isinstance(name, str):
                raise _error(event, "a key must be a scalar; quote a value that begins with {{")
            if isinstance(name, Bare) and (name[:1].isspace() or ":\xa0" in name or "\u200b" in name):
                raise _error(event, f"the key {name!r} has a no-break or other special space; use plain spaces")
            if isinstance(name, Bare) and name == "<<":
                for key, item in _merge(event, value).items():
                    if key in merged:
                        overridden[key] = event, item
                    else:
                        merged[key] = item
            elif name in own:
                raise _error(event, f"duplicate key {name!r}")
            else:
                own[name] = value
        for key, (event, item) in overridden.items():
            if key not in own:
                _require_agreement(event, key, merged[key], item)
        return merged | own
