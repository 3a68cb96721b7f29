"""Routing of HTTP paths to endpoints."""

import re
from pathlib import Path

import pytest

from coordd_agent.consul.endpoint import Answer, Endpoint
from coordd_agent.consul.routes import ABSENT, ENDPOINTS, Routes

ROWS = [
    Endpoint(method, path, lambda request: Answer(), "")
    for method, path in [
        ("GET", "/v1/a"),
        ("PUT", "/v1/a"),
        ("GET", "/v1/a/{name}"),
        ("GET", "/v1/a/{id}/run"),
        ("GET", "/v1/kv/{key*}"),
    ]
]


@pytest.mark.parametrize(
    ("path", "template", "arguments"),
    [
        ("/v1/a", "/v1/a", {}),
        ("/v1/a/", "/v1/a/{name}", {"name": ""}),
        ("/v1/a/b", "/v1/a/{name}", {"name": "b"}),
        ("/v1/a/b/c", "/v1/a/{name}", {"name": "b/c"}),
        ("/v1/a/b/run", "/v1/a/{id}/run", {"id": "b"}),
        ("/v1/a/b/c/run", "/v1/a/{id}/run", {"id": "b/c"}),
        ("/v1/kv/x/y\nz/", "/v1/kv/{key*}", {"key": "x/y\nz/"}),
    ],
)
def test_path_matches_its_endpoint(path: str, template: str, arguments: dict[str, str]) -> None:
    route = Routes(ROWS).find(path)
    assert route is not None
    endpoint = route.methods["GET"]
    assert endpoint.path == template
    assert route.arguments(endpoint) == arguments


@pytest.mark.parametrize("path", ["/", "/v1", "/v1/b", "/v1/A", "/v1/kv", "", "/v1/a/b".upper()])
def test_unknown_path_matches_nothing(path: str) -> None:
    assert Routes(ROWS).find(path) is None


def test_longer_template_wins_even_without_its_trailing_slash() -> None:
    routes = Routes(ENDPOINTS)
    assert routes.find("/v1/agent/service/deregister") is None
    assert routes.has_below("/v1/agent/service/deregister")
    assert routes.find("/v1/agent/service/web") is not None


def test_allowed_methods_are_named_in_order() -> None:
    route = Routes(ROWS).find("/v1/a")
    assert route is not None
    assert route.allow == "OPTIONS,GET,PUT"


def test_endpoint_table_has_no_duplicate_paths() -> None:
    Routes(ENDPOINTS)
    assert all(endpoint.path == "/" or endpoint.path.startswith(("/v1/", "/ui/", "/metrics")) for endpoint in ENDPOINTS)


# --- docs/reference/consul.md ---


PAGE = Path(__file__).parents[4] / "docs" / "reference" / "consul.md"


def test_table_of_differences_names_only_existing_endpoints() -> None:
    rows = re.findall(r"`([A-Z ]+) (/\S*)`", PAGE.read_text(encoding="utf-8").partition("\n## Endpoints\n")[2])
    named = [(method, path) for methods, path in rows for method in methods.split()]
    ours = {(endpoint.method, endpoint.path.replace("*}", "}")) for endpoint in ENDPOINTS}
    assert len(named) == len(set(named))
    assert named
    assert set(named) <= ours


def test_absent_endpoints_are_documented_with_their_reasons() -> None:
    rows = re.findall(r"^\| (`/\S+`(?:, `/\S+`)*) \| (.*) \|$", PAGE.read_text(encoding="utf-8"), re.MULTILINE)
    assert {path: reason for paths, reason in rows for path in re.findall(r"`(.+?)`", paths)} == ABSENT
    assert not [endpoint.path for endpoint in ENDPOINTS if endpoint.path.startswith(tuple(ABSENT))]
