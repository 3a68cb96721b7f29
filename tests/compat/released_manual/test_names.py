"""Each name that the last release's manual shows exists in this checkout."""

import ast
import inspect
import json
import pkgutil
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from inspect import Parameter
from pathlib import Path
from typing import Any

import msgspec
import pytest
import typer
import yaml
from typer.core import TyperGroup

from coordd.server.settings import ServerSettings
from coordd.settings.config import describe
from coordd_agent.consul.routes import ENDPOINTS
from coordd_agent.settings import AgentSettings
from coordd_cli.core.parsing import typer_click
from coordd_cli.core.settings import CliSettings
from coordd_cli.program import app
from tests.compat.released_manual import breaks, manual
from tests.support.released import ROOT

pytestmark = pytest.mark.needs("history")

Checked = Iterator[tuple[str, bool]]
"""Each name, and whether this checkout has it."""

CHART = "configs/helm/coordd"
OPTION = re.compile(r"(?<![^\s/])--?[a-z][\w-]*")
_MISSING = object()


def _resolve(name: str) -> Any:
    try:
        return pkgutil.resolve_name(name)
    except ImportError, AttributeError:
        return _MISSING


def _has_member(owner: Any, name: str) -> bool:
    """Also find the attributes that only instances have."""
    if hasattr(owner, name) or not inspect.isclass(owner):
        return hasattr(owner, name)
    sources = (inspect.getsource(base) for base in owner.__mro__ if base.__module__.startswith("coordd"))
    return any(re.search(rf"(?m)\bself\.{name}\b|^    {name}: ", source) for source in sources)


def _signature(function: Any) -> inspect.Signature:
    if not (inspect.isclass(function) and issubclass(function, msgspec.Struct)):
        return inspect.signature(function)
    # The signature of a struct would evaluate its annotations, some of which exist only for type checkers.
    fields, positional = function.__struct_fields__, function.__match_args__
    defaults = dict(zip(fields[::-1], function.__struct_defaults__[::-1], strict=False))
    return inspect.Signature(
        [
            Parameter(
                name,
                Parameter.POSITIONAL_OR_KEYWORD if name in positional else Parameter.KEYWORD_ONLY,
                default=Parameter.empty if defaults.get(name, msgspec.NODEFAULT) is msgspec.NODEFAULT else None,
            )
            for name in fields
        ]
    )


def accepts(function: Any, documented: str, *, is_method: bool = False) -> bool:
    """Return whether the longest and the shortest call of a documented signature still bind the same arguments."""
    old = ast.parse(f"def f{documented}: ...").body[0].args
    positional = [argument.arg for argument in old.args]
    required = positional[: len(positional) - len(old.defaults)]
    required += [argument.arg for argument, default in zip(old.kwonlyargs, old.kw_defaults, strict=True) if not default]
    keywords = {argument.arg: argument.arg for argument in old.kwonlyargs}
    own, new = ["self"] * is_method, _signature(function)
    try:
        bound = new.bind(*own, *positional, **keywords).arguments
        new.bind(*own, **{name: name for name in required})
    except TypeError:
        return False
    return all(bound.get(name) == name for name in positional)


def python_names() -> Checked:
    module = name = ""
    for line in manual.read("docs/reference/python.md").splitlines():
        if line.startswith("## "):
            module = line[3:]
        elif line.startswith(("### ", "For asyncio: ", "| `")):
            for name in re.findall(r"(?:^### |`)(\w+)", line.partition(" | ")[0]):
                yield f"{module}:{name}", _resolve(f"{module}:{name}") is not _MISSING
        elif match := re.fullmatch(r"(?:- )?`(\w+)(\(.*?\))?(?:(?::| ->) [^`]*)?`", line):
            member, signature = match.groups()
            owner = _resolve(f"{module}:{name}")
            if member == name:
                yield f"{module}:{name}()", callable(owner) and accepts(owner, signature or "()")
            elif not (signature and _has_member(owner, member)):
                yield f"{module}:{name}.{member}", _has_member(owner, member)
            else:
                is_method = inspect.isfunction(inspect.getattr_static(owner, member))
                yield f"{module}:{name}.{member}", accepts(getattr(owner, member), signature, is_method=is_method)


def imports_of_the_hooks() -> Checked:
    """The hooks of an installed chart can run in the image of a later release."""
    for path in manual.list_files(f"{CHART}/files", ".py"):
        for node in ast.walk(ast.parse(manual.read(path))):
            if isinstance(node, ast.ImportFrom) and node.module.startswith("coordd"):
                for alias in node.names:
                    yield f"{node.module}:{alias.name}", _resolve(f"{node.module}:{alias.name}") is not _MISSING


def _options_of(words: tuple[str, ...]) -> set[str] | None:
    """Return the options of a command of coordctl, or None if there is no such command."""
    context = typer_click.Context(typer.main.get_command(app))
    for word in words:
        if not (isinstance(context.command, TyperGroup) and (command := context.command.get_command(context, word))):
            return None
        context = typer_click.Context(command, context)
    return {name for parameter in context.command.params for name in (*parameter.opts, *parameter.secondary_opts)}


def commands_and_options() -> Checked:
    for section in re.split(r"(?m)^#+ coordctl", manual.read("docs/reference/cli.md"))[1:]:
        words = tuple(section.partition("\n")[0].split())
        command, options = " ".join(("coordctl", *words)), _options_of(words)
        yield command, options is not None
        for option in OPTION.findall(" ".join(re.findall(r"(?m)^\| `(.*?)` \|", section)).replace("`", " ")):
            yield f"{command} {option}", options is None or option in options


def options_of_the_daemons() -> Checked:
    """The daemons have no page of their own, so their options are those in the release's parser that a page names."""
    shown = {
        option for path in manual.list_files("docs", ".md") for option in re.findall(r"--[\w-]+", manual.read(path))
    }
    for program, path in (("coordd", "coordd/coordd/server/main.py"), ("coordd-agent", "agent/coordd_agent/main.py")):
        usage = subprocess.check_output([Path(sys.executable).with_name(program), "--help"], text=True)
        for option in shown.intersection(re.findall(r'add_argument\(\s*"(--[\w-]+)"(?!.*SUPPRESS)', manual.read(path))):
            yield f"{program} {option}", option in re.findall(r"--[\w-]+", usage)


def settings() -> Checked:
    programs = {"Server": ServerSettings, "Agent": AgentSettings, "coordctl": CliSettings}
    for section in manual.read("docs/reference/settings.md").split("\n## ")[1:]:
        program = section.partition("\n")[0]
        keys = {row.key for row in describe(programs[program])}
        yield from ((f"{program}: {key}", key in keys) for key in re.findall(r"(?m)^\| `(.*?)`", section))


def chart_values() -> Checked:
    def check(values: dict[str, Any], schema: dict[str, Any], prefix: str) -> Checked:
        for key, value in values.items() if schema.get("additionalProperties") is False else ():
            yield f"chart: {prefix}{key}", key in schema["properties"]
            if isinstance(value, dict):
                yield from check(value, schema["properties"].get(key, {}), f"{prefix}{key}.")

    schema = json.loads((ROOT / CHART / "values.schema.json").read_bytes())
    yield from check(yaml.safe_load(manual.read(f"{CHART}/values.yaml")), schema, "")


def routes() -> Checked:
    def without_names(route: str) -> str:
        return re.sub(r"\{.*?\}", "{}", route)

    declared = {
        without_names(f"{endpoint.method} {endpoint.path}"): {parameter.name for parameter in endpoint.parameters}
        for endpoint in ENDPOINTS
    }
    for route, listed in re.findall(r"(?m)^\| `(.*?)` \|.*\| (.*) \|$", manual.read("docs/reference/http.md")):
        parameters = declared.get(without_names(route))
        yield route, parameters is not None
        for name in re.findall(r"`(.*?)`", listed):
            yield f"{route}?{name}", parameters is None or name in parameters


KINDS: dict[Callable[[], Checked], int] = {
    python_names: 500,
    imports_of_the_hooks: 10,
    commands_and_options: 400,
    options_of_the_daemons: 8,
    settings: 150,
    chart_values: 50,
    routes: 200,
}
"""The minimum count of each kind shows that the page was understood."""


def test_documented_names_exist_unless_the_changelog_says_otherwise() -> None:
    missing = set()
    for kind, minimum in KINDS.items():
        checked = dict(kind())
        assert len(checked) >= minimum, kind.__name__
        missing |= {name for name, exists in checked.items() if not exists}
    assert missing == breaks.NAMES.keys()


def test_each_break_quotes_the_changelog_of_this_version() -> None:
    newest = " ".join((ROOT / "CHANGELOG.md").read_text(encoding="utf-8").split("\n## ")[1].split())
    quotations = breaks.NAMES | breaks.EXAMPLES
    assert [name for name, quotation in quotations.items() if not (quotation and quotation in newest)] == []


@pytest.mark.parametrize(
    ("new", "is_compatible"),
    [
        (lambda a, b=0, d=0, *, c=0: 0, True),
        (lambda a, b=0: 0, False),
        (lambda a, d=0, b=0, *, c=0: 0, False),
        (lambda a, b, *, c=0: 0, False),
        (lambda a, *, b=0, c=0: 0, False),
        (msgspec.defstruct("Row", ["a", ("b", "Undefined", 0), ("c", int, 0)]), True),
    ],
)
def test_changed_signature_is_detected(new: Callable[..., object], is_compatible: bool) -> None:
    assert accepts(new, "(a: int, b: int = 0, *, c: int = 0)") == is_compatible
