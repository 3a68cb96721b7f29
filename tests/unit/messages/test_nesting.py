"""The nesting depth of JSON is measured in one pass."""

import json

import pytest

from coordd.messages.nesting import MAX_DEPTH, is_nested_deeply


@pytest.mark.parametrize("end", ["", "\\"])
def test_unterminated_string_is_scanned_once(end: str) -> None:
    """A quadratic scan once stalled a leader for minutes."""
    assert not is_nested_deeply("{}" * (MAX_DEPTH + 1) + '"' + '\\"' * 200_000 + end)


def test_brackets_in_strings_are_not_nesting() -> None:
    text = "[" * (MAX_DEPTH + 1)
    assert is_nested_deeply(text)
    assert not is_nested_deeply(f'["{text}", "\\"{text}"]')
    assert is_nested_deeply(f'["a\\\\", {text}')


@pytest.mark.parametrize("string", ["", "]", "[", "\\", '"', '\\"]', '""]\\\\', "é]\\"])
def test_strings_do_not_change_the_depth(string: str) -> None:
    opening = f"[{json.dumps(string, ensure_ascii=False)}, {json.dumps(string)},"
    assert not is_nested_deeply(opening * MAX_DEPTH + "0" + "]" * MAX_DEPTH + " {}")
    assert is_nested_deeply(opening * MAX_DEPTH + "{}" + "]" * MAX_DEPTH)
