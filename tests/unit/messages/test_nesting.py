"""The nesting depth of JSON is measured in one pass."""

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
