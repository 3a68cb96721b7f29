"""The reference pages match the code. `make generate` updates them."""

import re
import typing
from importlib import import_module

import pytest

from coordd.messages.query import KvList
from coordd_agent.settings_file import REREAD
from tests.reference import python, settings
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


def test_settings_page_says_which_files_a_reload_reads_again() -> None:
    marked = re.findall(r"(?m)^\| `(.*?)`.*reloaded on SIGHUP", settings.page())
    assert sorted(marked) == sorted(REREAD)


def test_cli_page_lists_hidden_commands() -> None:
    headings = re.findall(r"(?m)^#+ coordctl (.*)", PAGES["cli"]())
    assert {"snapshot save", "import consul", "acl policy put"} <= set(headings)


def python_page() -> str:
    return (DIRECTORY / "python.md").read_text(encoding="utf-8")


def test_python_page_has_an_entry_for_every_type_that_it_names() -> None:
    page = python_page()
    code = "\n".join(re.findall(r"^(?:- |An alias of )?`([^`\n]*)`\.?$", page, re.MULTILINE))
    named = set(re.findall(r"\b_?[A-Z]+[a-z]\w*", re.sub(r"Literal\[.*?\]| = '.*?'", "", code)))
    entries = re.findall(r"^(?:### |\| `)(\w+)", page, re.MULTILINE)
    twins = re.findall(r"\w+", "".join(re.findall(r"For asyncio: .*", page)))
    standard = {"None", "True", "False", "Path", "PathLike", "Popen", "SSLContext", "Event", "MappingProxyType"}
    standard |= {"UnsetType", "BaseTransport"}  # of msgspec and httpx
    assert named - {*entries, *twins, *standard, *typing.__all__} == set()


def test_python_page_begins_with_the_names_that_the_guides_use() -> None:
    page = python.page()
    links = dict(re.findall(r"\[`(\w+)`\]\(#(\w+)\)", page.split("\n## ")[1]))
    assert {"connect", "AsyncKvCache", "WorkQueue", "Transport", "LockTakenError", "Cluster"} <= links.keys()
    assert len(links) <= 60, "the section is no longer a short list"
    assert set(links.values()) <= {re.sub(r"\W", "", title.lower()) for title in re.findall(r"(?m)^#+ (.*)", page)}


def test_python_page_describes_every_function_and_method() -> None:
    assert re.findall(r"^(?:- )?`([a-z]\w*\(.*)`\n(?!  |\n[^#])", python_page(), re.MULTILINE) == []


def test_python_page_lists_shared_methods_once() -> None:
    assert [python_page().count(f"\n- `{name}(") for name in ("kv_get", "downgrade")] == [1, 1]


def test_python_page_shows_a_field_only_if_it_is_listed(monkeypatch: pytest.MonkeyPatch) -> None:
    assert "with_scope" in KvList.__struct_fields__
    assert "\n- `with_scope: " not in python.page()
    monkeypatch.setitem(python.MEMBERS, "KvList", "with_scope")
    assert "\n- `with_scope: " in python.page()


def test_python_page_shows_a_type_only_if_it_is_exported(monkeypatch: pytest.MonkeyPatch) -> None:
    assert "ViewStatus" not in python.page()
    monkeypatch.setitem(python.MEMBERS, "ReadResult", "view")
    with pytest.raises(ValueError, match=r"internal types \['ViewStatus'\]"):
        python.page()


def test_python_page_fails_if_a_listed_field_is_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(python.MEMBERS, "KvList", "prefix removed")
    with pytest.raises(ValueError, match=r"KvList lacks the public members \['removed'\]"):
        python.page()


def test_public_python_names_can_be_imported() -> None:
    missing = [
        name for module, names in python.PUBLIC.items() for name in names if not hasattr(import_module(module), name)
    ]
    assert missing == []
