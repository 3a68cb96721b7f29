"""Fixtures for tests of the browser login."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.oidc_provider import OidcProvider, oidc_provider
from tests.unit.cli.sso.support import Site, browser, new_site


@pytest.fixture
def provider() -> Iterator[OidcProvider]:
    with oidc_provider() as provider, browser():
        yield provider


@pytest.fixture
def bare_site(provider: OidcProvider, tmp_path: Path) -> Iterator[Site]:
    """Yield a site without a browser login."""
    with new_site(provider, tmp_path) as site:
        yield site


@pytest.fixture
def site(bare_site: Site) -> Site:
    bare_site.set_up()
    return bare_site
