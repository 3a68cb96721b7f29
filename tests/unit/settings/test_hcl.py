"""The HCL parser and its error messages."""

import re

import pytest

from coordd.settings import hcl
from coordd.settings.hcl import read_hcl
from tests.support.costs import measured
from tests.support.seeds import seeded_rng


def test_blocks_are_objects_and_repeated_ones_lists() -> None:
    text = """
        # a comment
        service {
          name = "web"
          port = -1
          enable_tag_override = true
          meta = { "a-b" = "c" }
          check { tcp = "h:1" }
          check { ttl = "10s" }
        }
        services = [{ name = "db" }]
        note = <<EOT
one
two
EOT"""
    assert read_hcl(text) == {
        "service": {
            "name": "web",
            "port": -1,
            "enable_tag_override": True,
            "meta": {"a-b": "c"},
            "check": [{"tcp": "h:1"}, {"ttl": "10s"}],
        },
        "services": [{"name": "db"}],
        "note": "one\ntwo\n",
    }


@pytest.mark.parametrize(
    ("text", "document"),
    [
        ('key "a" { policy = "read" }', {"key": {"a": {"policy": "read"}}}),
        ('"key" "a" {}\nkey "b" {}', {"key": [{"a": {}}, {"b": {}}]}),
        ('key = { "a" = { policy = "read" }, b: 1 }', {"key": {"a": {"policy": "read"}, "b": 1}}),
        ("a = 1, b.c = [1, -2.5, 1e3, 0x1f,]", {"a": 1, "b.c": [1, -2.5, 1000.0, 31]}),
        ("a = /* x */ true // y\nb = false # z\nc = null\nd = write", {"a": True, "b": False, "c": None, "d": "write"}),
        (r'a = "\"x\"\n\t\u00e9\x41\101\\ \d \ud800"', {"a": '"x"\n\té' + "AA\\ \\d \ufffd"}),
        ('a = "${f("}")} ${"', {"a": '${f("}")} ${'}),
        ("a = <<-E\n    one\n      two\n    E\nb = <<E\nE", {"a": "one\n  two\n", "b": ""}),
        ("", {}),
    ],
)
def test_consuls_hcl_syntax_is_supported(text: str, document: object) -> None:
    assert read_hcl(text) == document


@pytest.mark.parametrize(
    ("text", "position"),
    [("service {\n  name = \n}", "line 2"), ("}", "line 1"), ('a = "x', "line 1"), ("a {", "line 1")],
)
def test_invalid_hcl_is_reported_with_its_position(text: str, position: str) -> None:
    with pytest.raises(ValueError, match=position):
        read_hcl(text)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ('{"a": 1,\n}', "comma"),
        ('{\n  // note\n  "a": 1}', "line 2, column 3: JSON does not allow comments"),
        ("{'a': 1}", "line 1, column 2: JSON strings need double quotes"),
        ('{"a": 1', "line 1, column 8: unexpected end of input"),
        ("a = 10s", "line 1, column 5: unexpected 10s: a string needs quotes"),
        ('a = "x\nb = 1', 'line 1, column 5: unexpected or unterminated string "x'),
        ("a {\n  b =\n}", "line 2, column 6: unexpected end of line"),
        ("a {", "line 1, column 4: unexpected end of input"),
    ],
)
def test_common_typos_are_explained(text: str, error: str) -> None:
    with pytest.raises(ValueError, match=re.escape(error)):
        read_hcl(text)


def test_deep_nesting_is_an_error() -> None:
    with pytest.raises(ValueError, match="nesting exceeds 64 levels"):
        read_hcl("a = " + "[" * 5000)


def test_usual_rules_take_few_steps() -> None:
    names = [f"a{number}" for number in range(500)]
    text = "\n".join(f'key "{name}" {{\n  policy = "read"\n}}' for name in names)
    with measured(memory=False) as cost:
        assert read_hcl(text) == {"key": [{name: {"policy": "read"}} for name in names]}
    assert cost.steps < 15 * len(names)


def test_quick_path_agrees_with_the_general_parser(monkeypatch: pytest.MonkeyPatch) -> None:
    def outcome(text: str) -> object:
        try:
            return read_hcl(text)
        except ValueError as error:
            return str(error)

    rng = seeded_rng()
    usual = ["key", " ", '"a"', " ", "{", "\n", "policy", " = ", '"read"', " ", "}", "\n"]
    odd = ["", ",", ",,", "#c\n,", "/*c*/", "x {", "}", '"${"', '"\\n"', "\xa0", "1", "=", "A", "key = 1", '"', "-"]
    texts = [
        "".join(rng.choice(odd) if rng.random() < 0.06 else piece for piece in usual * rng.randint(1, 4))
        for _ in range(1_500)
    ]
    texts += ["x {" * depth + "".join(usual) + "}" * depth for depth in range(59, 65)]
    quick = list(map(outcome, texts))
    monkeypatch.setattr(hcl, "_SIMPLE_BLOCK", re.compile("(?!)"))
    assert quick == list(map(outcome, texts))
    assert 300 < sum(isinstance(result, dict) for result in quick) < 1_400


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ('a = "' + '${\\"' * 10_000, r"too many \${ are not closed"),
        ("a " * 100_000, "nesting exceeds"),
        ("a = 0x" + "f" * 10_000, "a number exceeds"),
        ('{"a": ' + "1" * 10_000 + "}", "a number exceeds"),
        ("a = <<EOF\n" + " \n" * 100_000, "unexpected <<EOF"),
        ("/* " * 100_000, r"unexpected /\*"),
        (('"' + "\n" * 10_000 + '" = 1\n') * 2, "is given twice"),
        ("a = \x1b[2J", "unexpected"),
    ],
    ids=["interpolations", "labels", "hex", "json-number", "heredoc", "comments", "name", "control"],
)
def test_hostile_input_gives_one_short_line(text: str, error: str) -> None:
    with pytest.raises(ValueError, match=error) as raised:
        read_hcl(text)
    assert str(raised.value).isprintable()
    assert len(str(raised.value)) < 300


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("a = 1\na = 2", "line 2: a is given twice"),
        ("b {\n a = [1]\n\n a = [2]\n}", "line 4: a is given twice"),
        ("service {\n}\nservice = {}", "service is given as a block and with ="),
        ("service {\n  check {\n  }\n  check = {}\n}", "check is given as a block and with ="),
    ],
)
def test_duplicate_key_is_an_error(text: str, complaint: str) -> None:
    with pytest.raises(ValueError, match=complaint):
        read_hcl(text)
