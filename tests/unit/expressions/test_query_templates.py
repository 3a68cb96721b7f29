"""Templates of prepared queries, and the regular expressions that come with them."""

import pytest

from coordd.errors import InvalidError
from coordd.expressions.patterns import Pattern
from coordd.messages.prepared_query import PreparedQuery
from coordd.services.query_templates import render


def test_all_fields_are_interpolated() -> None:
    template = PreparedQuery(
        "${match(2)}",
        "geo-",
        tags=("${name.suffix}", "${match(3)}", "$${kept}", '${"text"}${12}'),
        node_meta={"rack": "${match(1)}"},
        datacenters=("${name.full}",),
        regexp="^geo-(.*?)-(.*)$",
        template=True,
    )
    filled = render(template, "geo-r1-web")
    assert filled.service == "web"
    assert filled.tags == ("r1-web", "", "${kept}", "text12")
    assert filled.node_meta == {"rack": "r1"}
    assert filled.datacenters == ("geo-r1-web",)
    assert render(template, "geo-x").service == ""


@pytest.mark.parametrize(
    ("text", "filled"),
    [
        ("${40 + 2}", "42"),
        ("${1 + 2 * 3 - 8 / 3}", "5"),
        ("${-7 / 2} ${-7 % 4} ${7 % 4}", "-3 -3 3"),
        ("${match(-1)}${match(0 + 1)}${match(9)}", "7"),
        ("${match(1) + 1}", "8"),
    ],
)
def test_integer_arithmetic(text: str, filled: str) -> None:
    assert render(PreparedQuery(text, regexp="x([0-9])"), "x7").service == filled


def test_empty_tags_can_be_removed() -> None:
    template = PreparedQuery("x", tags=("${match(1)}", "a"), template=True, remove_empty_tags=True)
    assert render(template, "x").tags == ("a",)


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("${bogus(", "parse error at 1:9: expected expression but found end of string"),
        ("${name.full", 'parse error at 1:12: expected "}" but found end of string'),
        ("${match(1}", 'parse error at 1:10: expected ")" but found "}"'),
        ("${bogus}", "1:3: unknown variable accessed: bogus"),
        ("${bogus(1)}", "1:3: unknown function called: bogus"),
        ('${match("a")}', "1:3: match takes a number"),
        ("${name.full + 1}", "1:3: + takes numbers"),
        ("${" + "match(" * 150, "1:603: a string in a query template exceeds 100 function calls"),
        ("${1 / 0}", "1:3: divide by zero"),
        ("${- -1}", 'parse error at 1:4: expected expression but found "-"'),
    ],
)
def test_invalid_template_names_the_error(text: str, fault: str) -> None:
    with pytest.raises(InvalidError) as raised:
        render(PreparedQuery(text), "x")
    assert raised.value.text == f"Bad format '{text}' in Service.Service: {fault}"


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("[", "missing closing ]: `[`"),
        ("a[b", "missing closing ]: `[b`"),
        ("a(b", "missing closing ): `a(b`"),
        ("*a", "missing argument to repetition operator: `*`"),
        ("a**", "invalid nested repetition operator: `**`"),
        ("a)", "unexpected ): `a)`"),
        ("[b-a]", "invalid character class range: `b-a`"),
    ],
)
def test_invalid_pattern_has_gos_error_text(text: str, fault: str) -> None:
    with pytest.raises(InvalidError) as raised:
        Pattern(text)
    assert raised.value.text == f"error parsing regexp: {fault}"


def test_slow_search_does_not_disable_the_pattern_for_other_names() -> None:
    template = PreparedQuery("${match(1)}", regexp="^(a|aa)+$", template=True)
    with pytest.raises(InvalidError, match="takes too long"):
        render(template, "a" * 60 + "b")
    assert render(template, "aaaa").service == "a"
