"""The files in configs/containers and their docs use only valid settings."""

import re
from pathlib import Path

import pytest

from coordd.server.settings import ServerSettings
from coordd.settings.config import build
from coordd.settings.environment import AGENT, SERVER, mistyped_variables, unknown_variables
from coordd_agent.settings import AgentSettings
from package_version import PACKAGED
from release import deb
from release.tools import PYPROJECT
from tests.support.helm import server_settings
from tests.unit.settings.examples import CONFIGS

PAGES = [CONFIGS.parent / "docs" / name for name in ("containers.md", "kubernetes.md", "reference/helm.md")]
FILES = [*sorted((CONFIGS / "containers").iterdir()), *PAGES]
OF_COMPOSE = {"COORDD_IMAGE"}


def variables(text: str) -> dict[str, str]:
    return dict.fromkeys(set(re.findall(r"\bCOORDD_[A-Z_]+", text)) - OF_COMPOSE, "x")


@pytest.mark.parametrize("file", FILES, ids=lambda file: file.name)
def test_every_variable_is_a_setting(file: Path) -> None:
    environ = variables(file.read_text(encoding="utf-8"))
    assert unknown_variables(ServerSettings, SERVER, environ) == []
    assert unknown_variables(AgentSettings, AGENT, environ) == []
    assert mistyped_variables(ServerSettings, SERVER, environ) == {}
    assert mistyped_variables(AgentSettings, AGENT, environ) == {}


def test_misspelt_variable_is_detected() -> None:
    assert mistyped_variables(ServerSettings, SERVER, variables("- COORDD_JOINS: s1"))


def settings_in_kubernetes() -> dict[str, object]:
    return server_settings((CONFIGS / "containers" / "kubernetes.yaml").read_text(encoding="utf-8"))


def test_kubernetes_server_settings_are_valid(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "coordd-0")
    settings = build(ServerSettings, settings_in_kubernetes(), "server.toml")
    assert settings.name in settings.expected_names
    assert len(settings.expected_names) == 3


def test_image_overrides_no_kubernetes_setting() -> None:
    of_image = variables((CONFIGS / "containers" / "Containerfile").read_text(encoding="utf-8"))
    assert not of_image.keys() & {f"{SERVER}{key.upper()}" for key in settings_in_kubernetes()}


def test_dockerignore_admits_all_packaged_files() -> None:
    taken = (CONFIGS.parent / ".dockerignore").read_text(encoding="utf-8").splitlines()
    assert {f"!{name}" for name in PACKAGED} <= set(taken)


def test_wheel_and_debian_package_have_the_files_that_the_guide_installs() -> None:
    names = re.findall(r"(?m)^install .* (coordd-address\S*)", PAGES[0].read_text(encoding="utf-8"))
    assert len(names) == 3
    for name in names:
        source, target = f"configs/containers/{name}", f"share/coordd/containers/{name}"
        assert PYPROJECT["tool"]["hatch"]["build"]["targets"]["wheel"]["shared-data"][source] == target
        assert deb.FILES[source] == f"usr/{target}"
