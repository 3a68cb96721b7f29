"""Parse JSON, TOML and YAML into a `Tree`, keeping each number, date and boolean as it was written.

Each parser raises ValueError, with the line where it is known.
"""

import json
import re
import tomllib
from collections.abc import Callable, Mapping
from typing import Any

from coordd import limits
from coordd.limits.nesting import check_json
from coordd.settings.config import parse_toml
from coordd.settings.hcl import describe_json_error
from coordd_cli.keys.sync.tree import Bare, Tree, unique_table

_TOML_TOKEN = re.compile(
    r"""
      "{3} (?: \\. | [^\\] )*? "{3,5} | '{3} .*? '{3,5} | " (?: \\. | [^"\\] )* " | ' [^']* ' | \# [^\n]*
    | (?P<bare> [\w.:+-]+ (?: [ ] \d\d: [\w.:+-]+ )? )  # a space may separate a date from its time
    | [][{}=,\n]
    """,
    re.VERBOSE | re.DOTALL,
)


class _TomlBare(Bare):
    def json_spelling(self) -> str:
        return self.removeprefix("+").replace("_", "")


def _parse_json(text: str) -> Tree:
    check_json(text, limits.SYNC_FILE)
    try:
        document = json.loads(
            text, object_pairs_hook=unique_table, parse_int=Bare, parse_float=Bare, parse_constant=Bare
        )
    except json.JSONDecodeError as error:
        raise ValueError(f"line {error.lineno}, column {error.colno}: {describe_json_error(error)}") from error
    return _with_bare_constants(document)


def _with_bare_constants(value: Any) -> Tree:
    """Convert true, false and null, for which `json` has no hook."""
    if isinstance(value, dict):
        return {name: _with_bare_constants(item) for name, item in value.items()}
    if isinstance(value, list):
        return [_with_bare_constants(item) for item in value]
    return value if isinstance(value, str) else Bare(json.dumps(value))


def _parse_toml(text: str) -> Tree:
    parse_toml(text, limits.SYNC_FILE)
    masked, originals = _mask_bare_values(text)
    return tomllib.loads(masked, parse_float=originals.__getitem__)


def _mask_bare_values(text: str) -> tuple[str, dict[str, Bare]]:
    """Replace each unquoted value in valid TOML with a unique float. Return the new document, and
    the original text of each float. `tomllib` has a hook only for floats, and would turn 0o755 into 493."""
    originals: dict[str, Bare] = {}
    brackets: list[str] = []
    in_value = False

    def mask(match: re.Match[str]) -> str:
        nonlocal in_value
        lexeme = match[0]
        if match["bare"] and in_value:
            placeholder = f"{len(originals)}.0"
            originals[placeholder] = _TomlBare(lexeme)
            return placeholder
        if lexeme in ("[", "{") and in_value:
            brackets.append(lexeme)
        elif lexeme in ("]", "}") and brackets:
            brackets.pop()
        if lexeme in ("=", "{", ",") or (lexeme == "\n" and not brackets):
            in_value = lexeme == "=" or brackets[-1:] == ["["]
        return lexeme

    return _TOML_TOKEN.sub(mask, text), originals


def _parse_yaml(text: str) -> Tree:
    from coordd_cli.keys.sync.yaml_format import parse_yaml

    return parse_yaml(text)


FORMATS: Mapping[str, tuple[str, Callable[[str], Tree]]] = {
    ".json": ("JSON", _parse_json),
    ".toml": ("TOML", _parse_toml),
    ".yaml": ("YAML", _parse_yaml),
    ".yml": ("YAML", _parse_yaml),
}
"""The name and parser of each format, by file extension."""
