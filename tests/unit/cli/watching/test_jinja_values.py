"""Line breaks, unset variables and binary values in Jinja2 templates."""

from collections.abc import Callable
from pathlib import Path

import pytest

from coordd.messages import query as q
from coordd_cli.watching.templates import Rendering, Template

Render = Callable[[str], Rendering]
KNOWN = {
    q.KvList("app/"): q.KvPairs((q.KvPair("app/a", b"\xe9", 0, 1, 1, 0, 1), q.KvPair("app/b", b"1", 0, 1, 1, 0, 1))),
    q.KvGet("app/"): q.KvPairs(()),
    q.ServiceHealth("web"): q.Health(()),
}


@pytest.fixture
def render(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Render:
    monkeypatch.delenv("UNSET", raising=False)
    monkeypatch.setenv("SET", "set")
    monkeypatch.setenv("EMPTY", "")

    def rendered(text: str) -> Rendering:
        (path := tmp_path / "in.j2").write_bytes(text.encode())
        return Template(path).render(KNOWN.get)

    return rendered


@pytest.mark.parametrize(
    ("text", "output"),
    [
        ("# generated {# by us #}\ndeny all\n", "# generated \ndeny all\n"),
        ("{{ 1 }}{# c #}\r\nb{##}\nc{# c #}{# d #}\n", "1\nb\nc\n"),
        ("a{# one\ntwo #}\nb", "a\nb"),
        ("{% if 1 %}a{% endif %}{# c #}\nb", "a\nb"),
        ("{% raw %}{# a #}\n{% endraw %}b{# c #}\nd", "{# a #}\nb\nd"),
        ("a{# c +#}\nb{# c -#}\nc", "a\nbc"),
        ("a\n  {# c #}\n{# one\ntwo #}\nb", "a\nb"),
        ("a\n{% if 1 %}{# c #}\nb{% endif %}\n{# c #}\nc", "a\nbc"),
        ("a\n{#- c #}\nb{{ 1 -}}\n{# c #}\nc", "ab1c"),
        ("{% for n in (1, 2) %}\n{{ n }}{% if not loop.last %},{% endif %}\n{% endfor %}\n", "1,2"),
        ("{{ '{# c #}\n' }}", "{# c #}\n"),
    ],
)
def test_line_break_is_kept_only_after_a_comment_that_follows_output(render: Render, text: str, output: str) -> None:
    assert render(text).text == output


def test_included_file_keeps_the_line_break_after_a_comment(render: Render, tmp_path: Path) -> None:
    (tmp_path / "part").write_text("a{# c #}\n")
    assert render('{% include "part" %}b').text == "a\nb"


@pytest.mark.parametrize(
    "expression",
    [
        "unset",
        'env("EMPTY") or unset',
        '"user:" ~ unset ~ "@host"',
        '"user:" + unset + "@host"',
        '"%s:%s" % ("user", unset)',
        '"{}:{password}".format("user", password=unset)',
        '"%s" | format(unset)',
        '["user", unset] | join(":")',
        '["user", unset] | map("upper") | join(":")',
        '":".join(["user", unset])',
        "unset | trim | lower",
        "unset.strip()",
        "unset[:8]",
        'unset.split(":")[0]',
        "unset | tojson",
        '{"password": unset} | tojson',
        "[unset]",
        '("user:" ~ unset) | default("other")',
        "unset | int",
        "unset | trim | float",
        '"host:" ~ unset | int(base=16)',
    ],
)
def test_unset_variable_fails_where_it_is_printed(render: Render, expression: str) -> None:
    assignments = f'{{% set unset = env("UNSET") %}}{{% set value = {expression} %}}'
    assert render(assignments + "{% if unset %}{{ value }}{% endif %}").fault == ""
    assert "the environment variable UNSET is not set" in render(assignments + "{{ value }}").fault


@pytest.mark.parametrize(
    ("expression", "output"),
    [
        ('env("SET") ~ env("EMPTY") ~ env("UNSET", "")', "set"),
        ('env("UNSET", none)', "None"),
        ("unset or 80", "80"),
        ("(unset | trim) or 80", "80"),
        ('unset and "--debug"', ""),
        ('"on" if unset else "off"', "off"),
        ('unset | default(80) ~ unset | d(81, true) ~ unset | default("")', "8081"),
        ('env("EMPTY") | default(80)', ""),
        ('unset is defined, unset is undefined, env("EMPTY") is defined', "(False, True, True)"),
        ("unset | int(0), unset | int(default=80), unset | float(0.5), unset | length", "(0, 80, 0.5, 0)"),
        ('unset | int or 80, unset | float > 1, 1 if unset | int else 2, "7" | int', "(80, False, 2, 7)"),
        ('unset == "", unset != "a", unset in ("a", "b"), "a" in unset', "(True, True, False, False)"),
        ('unset | lower == "true", "a" ~ unset == "a", unset.startswith("a")', "(False, True, False)"),
        ('unset.split() | join(",")', ""),
        ('[unset, env("SET")] | select | join(",")', "set"),
        ('{"a": "b"}.get(unset, "c")', "c"),
        ('[{"a": "b", "c": unset}] | join(attribute="a")', "b"),
        ('key("app/" ~ unset | default(""), "default")', "default"),
        ('service("web", unset or "")', "[]"),
        ('1 + 2, 7 % 4, [1] + [2], "%d" % 5', "(3, 3, [1, 2], '5')"),
    ],
)
def test_unset_variable_can_be_tested_and_replaced(render: Render, expression: str, output: str) -> None:
    done = render(f'{{% set unset = env("UNSET") %}}{{{{ {expression} }}}}')
    assert (done.text, done.fault) == (output, "")


@pytest.mark.parametrize(
    "call", ['service("web", unset)', "service(unset)", 'keys("app/" ~ unset)', 'key("app/" ~ unset, 1)', "node(unset)"]
)
def test_unset_variable_does_not_widen_a_lookup(render: Render, call: str) -> None:
    done = render(f'{{% set unset = env("UNSET") %}}{{% set result = {call} %}}')
    assert "the environment variable UNSET is not set" in done.fault
    assert (done.is_fatal, done.queries) == (True, frozenset())


def test_operators_respect_autoescape(render: Render) -> None:
    text = '{% set tag = "<b>" | safe %}{% autoescape true %}{{ tag ~ "<" }} {{ [tag, "<"] | join }}{% endautoescape %}'
    assert render(text).text == "<b>&lt; <b>&lt;"


@pytest.mark.parametrize(
    "expression",
    [
        "pair.value",
        'pair["value"] ~ ""',
        'pair.get("value")',
        "[pair.value]",
        "pair.value | upper",
        "pair.value | tojson",
    ],
)
def test_binary_value_fails_where_it_is_printed(render: Render, expression: str) -> None:
    fault = render(f'{{% for pair in keys("app/") %}}{{{{ {expression} }}}}{{% endfor %}}').fault
    assert "the value of key 'app/a' is not UTF-8: use `value_base64`" in fault


@pytest.mark.parametrize(
    ("expression", "output"),
    [
        ("pair.name", "a b "),
        ("pair.value or pair.value_base64", "6Q== 1 "),
        ("pair.value_base64 if pair.value is none else pair.value", "6Q== 1 "),
        ("pair.value == none, pair.value != none", "(True, False) (False, True) "),
        ("'\"value\": null' in pair | tojson", "True False "),
    ],
)
def test_binary_value_can_be_tested_and_replaced(render: Render, expression: str, output: str) -> None:
    done = render(f'{{% for pair in keys("app/") %}}{{{{ {expression} }}}} {{% endfor %}}')
    assert (done.text, done.fault) == (output, "")


@pytest.mark.parametrize("tag", ["none", "('a', 'b')", "['a']"])
def test_tag_must_be_one_name(render: Render, tag: str) -> None:
    assert 'expected one tag, or "" for all instances' in render(f"{{{{ service('web', {tag}) }}}}").fault


@pytest.mark.parametrize("tag", ["'none'", "5"])
def test_tag_may_be_a_string_or_a_number(render: Render, tag: str) -> None:
    assert render(f"{{{{ service('web', {tag}) }}}}").text == "[]"


def test_non_string_default_is_not_converted(render: Render) -> None:
    assert "key('app/', []) returned its default" in render('{{ key("app/", []).split() }}').fault
