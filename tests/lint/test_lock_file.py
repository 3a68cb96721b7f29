"""requirements.lock has a version for every dependency, within the ranges of pyproject.toml."""

import tomllib
from collections.abc import Iterable
from importlib import metadata

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.lint.definitions import ROOT

PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
LINES = (ROOT / "requirements.lock").read_text(encoding="utf-8").splitlines()
LOCKED = {canonicalize_name(line.partition("==")[0]): line.partition("==")[2] for line in LINES if line[0] != "#"}


def unsatisfied(requirements: Iterable[str], extras: Iterable[str] = ()) -> set[str]:
    """Return the requirements that the lock file doesn't satisfy, including those of the installed dependencies."""
    missing = set()
    for requirement in map(Requirement, requirements):
        if requirement.marker and not any(requirement.marker.evaluate({"extra": extra}) for extra in ("", *extras)):
            continue
        version = LOCKED.get(canonicalize_name(requirement.name))
        if version is None or version not in requirement.specifier:
            missing.add(str(requirement))
        for installed in metadata.distributions(name=requirement.name):
            missing |= unsatisfied(installed.requires or (), requirement.extras)
    return missing


def test_lock_file_satisfies_all_requirements() -> None:
    project = PYPROJECT["project"]
    extras = [requirement for extra in project["optional-dependencies"].values() for requirement in extra]
    tools = [*PYPROJECT["build-system"]["requires"], *PYPROJECT["dependency-groups"]["site"]]
    assert not unsatisfied([*project["dependencies"], *extras, *tools]), "run `make lock`"


def test_missing_and_outdated_versions_are_detected() -> None:
    assert unsatisfied(["no-such-package", "pytest>=1000"]) == {"no-such-package", "pytest>=1000"}


def test_no_dependency_has_an_upper_bound() -> None:
    """Applications install coordd beside their own dependencies, whose versions it must not restrict."""
    requirements = map(Requirement, PYPROJECT["project"]["dependencies"])
    assert [str(each) for each in requirements if any(bound.operator != ">=" for bound in each.specifier)] == []
