"""Syntax errors name invisible and look-alike characters."""

from pathlib import Path

import pytest

from coordd.errors import ConfigError
from coordd.settings.config import read_toml
from coordd.settings.hcl import read_json


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ("a = \u201cx\u201d\n", "\u201c is a curly quote"),
        ('b = 1\na = "x\u201d\n', "\u201d is a curly quote"),
        ('a = "x\u201d', "\u201d is a curly quote"),
        ("a\u00a0= 1", "no-break space"),
        ("a = \u200b1", "zero width space"),
        ("a = 1 \u2013 2", "en dash"),
        ("```toml\na = 1\n```", "``` is a Markdown code fence"),
        ("a = 1\n```\n", "``` is a Markdown code fence"),
    ],
)
def test_toml_error_names_the_confusable_character(text: str, hint: str, tmp_path: Path) -> None:
    file = tmp_path / "a.toml"
    file.write_text(text, encoding="utf-8")
    with pytest.raises(ConfigError, match=hint):
        read_toml(file)


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ('{"a": \u201cx\u201d}', "\u201c is a curly quote"),
        ('{"a": "x\u201d}', "\u201d is a curly quote"),
        ('{"a":\u00a01}', "no-break space"),
        ("```json\n{}\n```", "Markdown"),
    ],
)
def test_json_error_names_the_confusable_character(text: str, hint: str) -> None:
    with pytest.raises(ValueError, match=hint):
        read_json(text)


def test_curly_quote_inside_a_string_is_not_blamed(tmp_path: Path) -> None:
    file = tmp_path / "a.toml"
    file.write_text('a = "it\u2019s"\nb = ?\n', encoding="utf-8")
    with pytest.raises(ConfigError, match=r"Invalid value \(at line 2, column 5\)$"):
        read_toml(file)
