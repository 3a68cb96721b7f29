"""The Helm chart's job that enables access control, against a real server."""

import runpy
import uuid

import pytest

from coordd.errors import DeniedError
from coordd.testing import Cluster
from tests.support.agents import coordctl, run_coordctl
from tests.support.helm import CHART


def test_job_is_idempotent_and_needs_the_management_token() -> None:
    set_up = runpy.run_path(str(CHART / "files" / "setup_acl.py"))["set_up"]
    tokens = {name: str(uuid.uuid4()) for name in ("management", "agent")}
    with Cluster() as cluster:
        servers = cluster.environment["COORD_SERVERS"]
        set_up(servers, tokens, "allow")
        run_coordctl(cluster, "kv", "put", "a", "1")

        tokens["metrics"] = str(uuid.uuid4())
        set_up(servers, tokens, "deny")
        with pytest.raises(DeniedError):
            set_up(servers, tokens | {"management": str(uuid.uuid4())}, "allow")
        assert "denied" in coordctl(cluster, "kv", "put", "a", "2").stderr

        cluster.directory.joinpath("management").touch(0o600)
        cluster.directory.joinpath("management").write_text(tokens["management"])
        listed = run_coordctl(cluster, "--token-file", cluster.directory / "management", "acl", "token", "list")
        assert [sum(f"helm-{name}" in line for line in listed.splitlines()) for name in tokens] == [1, 1, 1]
