"""Commands that are printed as advice, in real shells."""

from pathlib import Path

import pytest

from coordd.processes.advice import arguments_of, command_line, shell_command
from coordd.processes.file_access import exposure
from tests.support.seeds import seeded_rng
from tests.support.shells import ODD_NAMES, operands, pasted


def random_names() -> list[str]:
    rng = seeded_rng()
    pieces = [*map(chr, range(1, 128)), *"'\\`$" * 8, "é", "\x9b", "\u2028", "\udcff", "🙂", ";touch X;", "$(touch X)"]
    return ["", *ODD_NAMES, *("".join(rng.choices(pieces, k=rng.randint(1, 8))) for _ in range(2000))]


def test_each_value_stays_one_argument_on_one_printable_line(tmp_path: Path) -> None:
    names = random_names()
    line = shell_command("coordctl kv get {}", names)
    assert line.isprintable()
    assert "`" not in line
    assert operands(pasted(line, tmp_path)) == ["kv", "get", *names]
    assert pasted(command_line(["coordctl", *names]), tmp_path) == names


def test_shell_without_dollar_quotes_runs_nothing_else(tmp_path: Path) -> None:
    names = random_names()
    assert len(pasted(command_line(["coordctl", *names]), tmp_path, "sh")) == len(names)


@pytest.mark.parametrize(
    ("template", "values", "line"),
    [
        ("coordctl kv get {}", ["app/a-1.b"], "coordctl kv get app/a-1.b"),
        ("coordctl group move {} --to {}", ["-a/", "-g"], "coordctl group move --to -g -- -a/"),
        ("etcdctl elect {} --listen", ["-a b"], "etcdctl elect --listen -- '-a b'"),
        ("coordctl lock {} -- COMMAND", ["-x"], "coordctl lock -- -x COMMAND"),
        ("coordctl watch kv {} -- {}", [[], ["ls", "-l"]], "coordctl watch kv -- ls -l"),
        ("install -d -m 700 {}", [Path("-d")], "install -d -m 700 -- -d"),
        ("add --public-key '{}'", ["{}"], "add --public-key '{}'"),
        ("add --public-key '{}'", ["abc"], "add --public-key 'abc'"),
        ("export A={} B={}", ["a b", 1], "export A='a b' B=1"),
    ],
)
def test_values_never_become_options(template: str, values: list[object], line: str) -> None:
    assert shell_command(template, *values) == line


def test_line_with_shell_syntax_is_given_to_a_shell() -> None:
    assert arguments_of("nginx  -s reload") == ["nginx", "-s", "reload"]
    for line in ("a && b", "A=1 b", "a\nb", ""):
        assert arguments_of(line) == ["sh", "-c", line]


@pytest.mark.parametrize("name", ODD_NAMES)
def test_advice_for_an_exposed_secret_names_its_file(name: str, tmp_path: Path) -> None:
    (tmp_path / name).touch()
    (tmp_path / name).chmod(0o644)
    line = exposure(tmp_path / name).partition("may use it: ")[2]
    assert pasted(line, tmp_path) == ["o=", str(tmp_path / name)]
