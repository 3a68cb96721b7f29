"""The status commands and the restart of docs/cluster.md."""

from tests.e2e.manual.cluster import ManualCluster
from tests.e2e.manual.pages import snippet


def test_operators_shell_works_without_any_one_server(manual: ManualCluster) -> None:
    for server in manual.servers:
        before = server.pid
        manual.shell(snippet("cluster.md", "Restart a server"), server)
        assert server.pid != before
        server.stop()
        assert "h1" in manual.shell("coordctl members")
        manual.assert_works()
        server.start()
