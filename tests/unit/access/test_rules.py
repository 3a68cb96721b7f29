"""Parsing and validation of ACL rules."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordd.access.rules import FIRST_FORM, SECOND_FORM, KeyRange, Rules, parse_rules
from coordd.errors import InvalidError


def test_all_rule_kinds_are_parsed() -> None:
    text = """{"key": {"a": "read"}, "key_prefix": {"app/": "write"}, "service": {"web": "deny"},
               "lock_prefix": {"": "write"}, "operator": "read"}"""
    assert parse_rules(text) == Rules(
        exact={"key": {"a": "read"}, "service": {"web": "deny"}},
        prefix={"key": {"app/": "write"}, "lock": {"": "write"}},
        whole={"operator": "read"},
    )


def test_key_range_has_a_start_and_an_exclusive_end() -> None:
    text = '{"key_range": {"a\\u0000c": "read", "d": "write-only", "e\\u0000": "write"}}'
    ranges = KeyRange("a", "c", "read"), KeyRange("d", "d\0", "write-only"), KeyRange("e", "", "write")
    assert parse_rules(text) == Rules(ranges=ranges)
    with pytest.raises(InvalidError, match="unknown part 'key_range'"):
        parse_rules(text, SECOND_FORM)


def test_empty_object_has_no_rules() -> None:
    assert parse_rules("{}") == Rules()


@pytest.mark.parametrize(
    ("text", "location"),
    [
        ("", "JSON"),
        ("[]", "JSON"),
        ('{"key": 1}', "JSON"),
        ('{"kye": {}}', "'kye'"),
        ('{"operator_prefix": {}}', "'operator_prefix'"),
        ('{"key": "write"}', "key must map"),
        ('{"operator": {"": "write"}}', "operator must be"),
        ('{"key": {"a": "all"}}', "key 'a' must be one of read, list, write, deny"),
        ('{"node": {"a": "list"}}', "node 'a' must be one of read, write, deny"),
        ('{"key": {"a": "read", "a": "deny"}}', "twice"),
        ('{"key": {}, "key": {}}', "twice"),
        ('{"key": {"%s": "read"}}' % ("x" * 513), "longer"),
        ('{"key_range": "read"}', "key_range must map"),
        ('{"key_range": {"a": "deny"}}', "key_range 'a' must be one of read, write-only, write"),
        ('{"key_range": {"b\\u0000a": "read"}}', "is no range"),
        ('{"key_range": {"a\\u0000b\\u0000c": "read"}}', "is no range"),
        ('{"key_range": {"%s": "read"}}' % ("x" * 1025), "is no range"),
        ("[" * 100_000, "JSON"),
    ],
)
def test_invalid_rules_are_reported_with_their_location(text: str, location: str) -> None:
    with pytest.raises(InvalidError, match=location):
        parse_rules(text)


@pytest.mark.slow
@given(st.text())
def test_arbitrary_text_parses_or_raises_invalid_error(text: str) -> None:
    try:
        parse_rules(text)
    except InvalidError as error:
        assert error.text  # noqa: PT017


def test_first_form_keeps_its_error_messages() -> None:
    """Older servers parse only the first form of rules. The error text is replicated, so all versions must produce the
    same one."""
    known = "service, node, key, session, lock, service_prefix, node_prefix, key_prefix, session_prefix, lock_prefix, operator"
    with pytest.raises(InvalidError, match=f"known are {known}$"):
        parse_rules('{"agent": {}}', FIRST_FORM)
    with pytest.raises(InvalidError, match=r"must be one of read, write, deny$"):
        parse_rules('{"key": {"a": "list"}}', FIRST_FORM)
