"""The fixture `site`."""

from pathlib import Path

import pytest

from coordd.access.sealing import hash_of
from coordd.messages.command import AclBootstrap
from tests.unit.cli.access_sync.site import ROOT, Site
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli


@pytest.fixture
def site(server: SmallCluster, environment: dict[str, str], tmp_path: Path) -> Site:
    server.seed(AclBootstrap("root", hash_of(ROOT)))
    (tmp_path / "access").mkdir()
    (tmp_path / "root").write_text(ROOT)
    admin = Cli(environment, [*server.option, "--token-file", str(tmp_path / "root")])
    return Site(server, admin, tmp_path / "access", tmp_path / "tokens")
