"""Templates that are too deep, or build too much, fail with one line that names their file."""

from pathlib import Path
from typing import NamedTuple

import pytest

from coordd import limits
from coordd.errors import ConfigError
from coordd.limits.limit import MIB, Limit
from coordd_cli.watching.templates import ConsulTemplate, Template
from tests.support.costs import DEEP, ENDLESS, LARGE, measured, memory_cap

GO, JINJA = "a.ctmpl", "a.j2"
SHARED = "{{ $a := sprig_list (sprig_repeat 1000 `a`) }}{{ range loop 60 }}{{ $a = sprig_list $a $a }}{{ end }}"
"""Makes a small list that is written as 2^60 strings."""
LONG = "(sprig_repeat 100000 `a`)"


def render(directory: Path, name: str, text: str | None) -> str:
    """Return the output or the error. Without a text, the template is endless."""
    file = directory / name
    if text is None:
        file.symlink_to("/dev/zero")
    else:
        file.write_text(text)
    try:
        rendering = (ConsulTemplate(file, str) if name == GO else Template(file)).render(lambda query: None)
    except ConfigError as error:
        return str(error)
    return rendering.fault or rendering.text


class Case(NamedTuple):
    limit: Limit
    excess: str
    text: str | None
    name: str = GO
    size: int = 0
    """A smaller limit, if reaching the real one takes too long."""


CASES = (
    Case(limits.TEMPLATE, LARGE, "a" * (MIB + 1)),
    Case(limits.TEMPLATE, ENDLESS, None),
    Case(limits.TEMPLATE, ENDLESS, None, JINJA),
    Case(limits.TEMPLATE, DEEP, "{{ " + "(" * 5000 + "1" + ")" * 5000 + " }}"),
    *(
        Case(limits.TEMPLATE, DEEP, f"{{{{ {block} }}}}" * 5000)
        for block in ("if 1", "range 1", 'define "a"', 'block "a" 1')
    ),
    Case(limits.TEMPLATE, DEEP, "{{ if 0 }}{{ else }}" * 5000),
    Case(limits.TEMPLATE_INCLUDE, ENDLESS, '{{ file "/dev/zero" }}'),
    Case(limits.TEMPLATE_INCLUDE, LARGE, f"{{{{ file `{__file__}` }}}}", size=100),
    Case(limits.TEMPLATE_OUTPUT, LARGE, "{{ range loop 9999 }}" + "a" * 100_000 + "{{ end }}"),
    Case(limits.TEMPLATE_OUTPUT, LARGE, "{% for _ in range(9999) %}" + "a" * 100_000 + "{% endfor %}", JINJA),
    Case(
        limits.TEMPLATE_OUTPUT,
        LARGE,
        '{{ define "a" }}{{ . }}{{ executeTemplate "a" . }}{{ end }}{{ template "a" sprig_repeat 9999999 "a" }}',
    ),
    *(
        Case(limits.TEMPLATE_VALUE, LARGE, f"{{{{ {code} }}}}")
        for code in (
            "sprig_repeat 9999999999 `a`",
            "sprig_repeat `a` 9999999999",
            "sprig_repeat 9999999999 (sprig_list 1)",
            "indent 9999999999 `a`",
            "indent 9999999999 1",
            "sprig_indent 9999999999 ``",
            "sprig_dict (sprig_repeat 9999999 `a/`) 1 | explodeMap",
            "sprig_nindent 100000 (sprig_repeat 100000 `\n`)",
            "sprig_until 9999999999",
            "sprig_until 99999999999999999999 | sprig_reverse",
            "loop 9999999999 | toJSON",
            f"loop 100000 | join {LONG}",
            f"replaceAll `a` {LONG} {LONG}",
            f"regexReplaceAll `a` {LONG} {LONG}",
            f"regexReplaceAll `a+` (sprig_repeat 100000 `$0`) {LONG}",
            "sprig_repeat 50000000 `a` | split ``",
            "sprig_repeat 10000000 `[],` | printf `[%s1]` | parseJSON",
            "printf `%999999d` (loop 100000)",
            f"printf (sprig_repeat 100000 `%[1]s`) {LONG}",
        )
    ),
    Case(limits.TEMPLATE_VALUE, LARGE, "{{ $a := `a` }}{{ range loop 60 }}{{ $a = print $a $a }}{{ end }}"),
    *(
        Case(limits.TEMPLATE_VALUE, LARGE, f"{SHARED}{{{{ {code} }}}}")
        for code in ("$a", "toJSON $a", "toYAML $a", "printf `%v` $a", "sprig_deepEqual $a (sprig_deepCopy $a)")
    ),
    Case(limits.TEMPLATE_VALUE, LARGE, "{{ 'a' * 10**10 }}", JINJA),
    Case(limits.TEMPLATE_VALUE, DEEP, "{{ sprig_repeat 5000 `[` | parseJSON }}"),
    Case(limits.TEMPLATE_VALUE, DEEP, "{{ sprig_repeat 5000 `[` | sprig_fromJson }}"),
    Case(limits.TEMPLATE_VALUE, DEEP, "{{ $a := sprig_dict }}{{ sprig_set $a `a` $a }}"),
    Case(
        limits.TEMPLATE_MEMORY,
        LARGE,
        "{{ range loop 999 }}{{ scratch.Set (print .) (sprig_repeat 40000000 `a`) }}{{ end }}",
        size=64 * MIB,
    ),
    Case(limits.TEMPLATE_ITERATIONS, LARGE, "{{ range sprig_until 9999999999 }}{{ end }}", size=1000),
    Case(limits.TEMPLATE_ITERATIONS, LARGE, "{{ range(10**30) | list }}", JINJA),
    *(
        Case(limits.TEMPLATE_ITERATIONS, LARGE, text, JINJA, size=1000)
        for text in (
            "{{ range(2**40) | list }}",
            "{{ range(2**40)[5:] | sum }}",
            "{{ range(2**40) | reverse | max }}",
            "{% for a in range(2**40) %}{{ loop.length }}{% endfor %}",
        )
    ),
    Case(
        limits.TEMPLATE_CALLS,
        LARGE,
        '{{ define "a" }}{{ if . }}{{ template "a" subtract 1 . }}{{ template "a" subtract 1 . }}{{ end }}{{ end }}'
        '{{ template "a" 60 }}',
        size=1000,
    ),
    Case(limits.TEMPLATE_WIDTH, LARGE, "{{ printf `%.9999999999f` 1.0 }}"),
    Case(limits.NUMBER, LARGE, "{{ " + "9" * 5000 + " }}"),
    Case(limits.NUMBER, LARGE, "{{ $a := 2 }}{{ range loop 60 }}{{ $a = multiply $a $a }}{{ end }}"),
    Case(limits.NUMBER, LARGE, "{{ sprig_round 1 9999999999 }}"),
    Case(limits.NUMBER, LARGE, "{{ 10 ** (10 ** 10) }}", JINJA),
)


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES, ids=lambda case: (case.text or "endless")[-40:])
def test_excess_is_refused(case: Case, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    limit = case.limit._replace(size=case.size or case.limit.size)
    monkeypatch.setattr(limits, next(name for name, row in vars(limits).items() if row is case.limit), limit)
    with memory_cap():
        error = render(tmp_path, case.name, case.text)
    assert (limit.too_deep if case.excess == DEEP else limit.too_large) in error[:500]
    assert error.startswith(str(tmp_path / case.name))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "text"),
    [
        (GO, '{{ define "a" }}{{ template "a" }}{{ end }}{{ template "a" }}'),
        (GO, "{{ " + ".a" * 5000 + " }}"),
        (JINJA, "{{ " + "(" * 5000 + "1" + ")" * 5000 + " }}"),
        (JINJA, "{% if 1 %}" * 5000 + "{% endif %}" * 5000),
        (JINJA, "{% for a in [1] %}" * 120 + "{% endfor %}" * 120),
        (JINJA, "{% if a %}" + "{% elif a %}" * 7000 + "{% endif %}"),
        (JINJA, "{% macro a() %}{{ a() }}{% endmacro %}{{ a() }}"),
        (JINJA, f"{{% include '{JINJA}' %}}"),
    ],
    ids=range(8),
)
def test_nesting_beyond_the_interpreter_is_one_line(tmp_path: Path, name: str, text: str) -> None:
    with memory_cap():
        error = render(tmp_path, name, text)
    assert error.startswith(str(tmp_path / name))
    assert "nesting is too deep" in error
    assert "\n" not in error


@pytest.mark.parametrize(
    ("name", "text", "output"),
    [
        (GO, "{{ if 1 }}" * 99 + "{{ (1) }}" + "{{ end }}" * 99, "1"),
        (GO, "{{ if 0 }}" + "".join(f"{{{{ else if eq {n} 1499 }}}}{n}" for n in range(1500)) + "{{ end }}", "1499"),
        (GO, "{{ if $a := 0 }}{{ else with $b := 0 }}{{ else with 3 }}{{ $a }}{{ $b }}{{ . }}{{ end }}", "003"),
        (
            GO,
            '{{ define "a" }}{{ if . }}a{{ template "a" subtract 1 . }}{{ end }}{{ end }}{{ template "a" 150 }}',
            "a" * 150,
        ),
        (GO, "{{ range sprig_until 9999999999 }}{{ . }}{{ break }}{{ end }}", "0"),
        (GO, f"{{{{ regexReplaceAll `b` {LONG} {LONG} | len }}}}", "100000"),
        (GO, "# {{ isn't closed\n{{ 1 }}", "# {{ isn't closed\n1"),
        (JINJA, "{% if 0 %}" + "{% elif 0 %}" * 200 + "{% else %}a{% endif %}", "a"),
        (
            JINJA,
            "{{ '-' * 2 }}{{ 2 * 3 ** 2 }}{{ -2 ** 2 }}{{ 2 ** -1 }}{{ [1] * 2 }}{{ range(3)[-1] }}",
            "--1840.5[1, 1]2",
        ),
        (JINJA, "{{ 0 < range(1, 2**31) | random < 2**31 }} {{ [7] | random }} {{ 'ab' | length }}", "True 7 2"),
        (
            JINJA,
            "{% set r = range(1, 2**40) %}{{ r | length == r | count == r | last == r[-1] == r.stop - 1 }} "
            "{{ r | first }} {{ r[2:4] | list }} {{ r[5:][0] }} {{ r | reject('in', [1, 2]) | first }} {{ r.index(9) }} "
            "{{ 2**39 in r }} {{ 2.0**39 in r }} {{ 0 in r }} {{ 'a' in r }} {{ 0.5 in r }} {{ r.count('a') }} {{ r }}",
            "True 1 [3, 4] 6 3 8 True True False False False 0 range(1, 1099511627776)",
        ),
    ],
    ids=range(11),
)
def test_template_within_the_limits_is_rendered(tmp_path: Path, name: str, text: str, output: str) -> None:
    assert render(tmp_path, name, text) == output


@pytest.mark.slow
@pytest.mark.parametrize("text", ["{{" * 400_000, "{{/*}}" * 150_000, "{{/*" + "*/ " * 300_000], ids=range(3))
def test_unclosed_action_is_found_in_one_pass(tmp_path: Path, text: str) -> None:
    """A search from each opening brace would take hours."""
    with measured(memory=False) as cost:
        assert "line 1: an action is not closed" in render(tmp_path, GO, text)
    assert cost.steps < 500_000
