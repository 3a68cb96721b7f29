"""The reference pages and the Kubernetes manifest match the code. `make generate` updates them."""

import pytest

from tests.reference.kubernetes_manifest import MANIFEST, manifest
from tests.reference.pages import DIRECTORY, PAGES


@pytest.mark.parametrize("name", [name for name in PAGES if name != "http"])
def test_page_is_current(name: str) -> None:
    assert (DIRECTORY / f"{name}.md").read_text(encoding="utf-8") == PAGES[name]()


@pytest.mark.timeout(900)  # thousands of requests
def test_http_page_is_current() -> None:
    assert (DIRECTORY / "http.md").read_text(encoding="utf-8") == PAGES["http"]()


@pytest.mark.needs("helm")
def test_manifest_is_current() -> None:
    assert MANIFEST.read_text(encoding="utf-8") == manifest()


@pytest.mark.parametrize(
    "name", ["Service", "Barrier", "Freshness", "KvCache", "RateLimit", "ServiceCache", "Shards", "WorkQueue"]
)
def test_python_page_has_the_constructors_that_users_call(name: str) -> None:
    assert f"\n- `{name}(" in PAGES["python"]()
