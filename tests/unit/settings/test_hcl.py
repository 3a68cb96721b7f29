"""The HCL parser and its error messages."""

import json
import re
import time
from collections.abc import Callable

import pytest

from coordd.settings.hcl import read_hcl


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
    with pytest.raises(ValueError, match=r"nested too deeply|no HCL"):
        read_hcl("a = " + "[" * 5000)


def test_large_policy_is_parsed_quickly() -> None:
    """An agent parses policies on its event loop. Machines differ, so the time is compared with that for JSON."""
    names = [f"a{number}" for number in range(2000)]
    as_json = json.dumps({"key": [{name: {"policy": "read"}} for name in names]})
    as_hcl = "\n".join(f'key "{name}" {{ policy = "read" }}' for name in names)
    assert read_hcl(as_hcl) == json.loads(as_json)
    assert _quickest(read_hcl, as_hcl) < 150 * _quickest(json.loads, as_json)


def _quickest(read: Callable[[str], object], text: str) -> float:
    """Return the lowest CPU time of three runs, in seconds."""
    took = []
    for _ in range(3):
        begun = time.process_time()
        read(text)
        took.append(time.process_time() - begun)
    return min(took)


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
