"""The reference pages match the code. `make generate` updates them."""

import re
import typing

import pytest

from tests.reference.pages import DIRECTORY, PAGES


@pytest.mark.parametrize("name", [name for name in PAGES if name != "http"])
def test_page_is_current(name: str) -> None:
    assert (DIRECTORY / f"{name}.md").read_text(encoding="utf-8") == PAGES[name]()


@pytest.mark.timeout(900)  # thousands of requests
def test_http_page_is_current() -> None:
    assert (DIRECTORY / "http.md").read_text(encoding="utf-8") == PAGES["http"]()


@pytest.mark.parametrize(
    "name", ["Service", "Barrier", "Freshness", "KvCache", "RateLimit", "ServiceCache", "Shards", "WorkQueue"]
)
def test_python_page_has_the_constructors_that_users_call(name: str) -> None:
    assert f"\n- `{name}(" in PAGES["python"]()


def python_page() -> str:
    return (DIRECTORY / "python.md").read_text(encoding="utf-8")


def test_python_page_has_an_entry_for_every_type_that_it_names() -> None:
    page = python_page()
    code = "\n".join(re.findall(r"^(?:- |An alias of )?`([^`\n]*)`\.?$", page, re.MULTILINE))
    named = set(re.findall(r"\b_?[A-Z]+[a-z]\w*", re.sub(r"Literal\[.*?\]| = '.*?'", "", code)))
    entries = re.findall(r"^(?:### |\| `)(\w+)", page, re.MULTILINE)
    twins = re.findall(r"\w+", "".join(re.findall(r"For asyncio: .*", page)))
    standard = {"None", "True", "False", "Path", "PathLike", "Popen", "SSLContext", "Event", "MappingProxyType"}
    standard.add("UnsetType")  # msgspec's mark of an omitted argument
    assert named - {*entries, *twins, *standard, *typing.__all__} == set()


def test_python_page_describes_every_function_and_method() -> None:
    assert re.findall(r"^(?:- )?`([a-z]\w*\(.*)`\n(?!  |\n[^#])", python_page(), re.MULTILINE) == []


def test_python_page_lists_shared_methods_once() -> None:
    assert [python_page().count(f"\n- `{name}(") for name in ("kv_get", "downgrade")] == [1, 1]
