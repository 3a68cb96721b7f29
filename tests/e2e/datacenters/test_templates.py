"""Templates see the joined datacenters and the servers, as the agent's HTTP API does."""

from pathlib import Path

from coordd.messages.command import Register, ServiceDefinition
from coordd.testing import Cluster
from tests.e2e.datacenters.support import datacenter, get_remote, join, wait_for_remote
from tests.support.agents import coordctl_output
from tests.support.waiting import TIMEOUT_S


def test_templates_list_datacenters_and_servers(tmp_path: Path) -> None:
    def render(cluster: Cluster, template: str, *options: str) -> str:
        (tmp_path / "in").write_text(template)
        return coordctl_output(cluster, "template", "--once", *options, f"{tmp_path / 'in'}:-")

    with datacenter("dc1") as dc1, datacenter("dc2") as dc2:
        join(dc1, dc2, tmp_path / "invitation")
        server = dc2.servers[0].name
        for cluster in (dc1, dc2):
            with cluster.client(timeout=TIMEOUT_S) as client:
                client.write(Register(server, "10.0.0.1", services=(ServiceDefinition("web", "web"),)))
                client.kv_put("a", "1")
        with dc2.client(timeout=TIMEOUT_S) as client:
            wait_for_remote(lambda: get_remote(client, "dc1"), b"1")

        lines = {
            '{{range $dc := datacenters}}{{range service (print "web@" $dc)}}{{$dc}} {{end}}{{end}}': "dc1 dc2 ",
            "{{datacenters true}}": "[dc1 dc2]",
            '{{range service "consul"}}{{.Node}} {{.Address}}{{end}}': f"{server} 10.0.0.1",
            '{{len (service "consul@dc1")}}': "1",
            "{{range services}}{{.Name}} {{end}}": "consul web ",
            '{{range nodes "@dc1"}}{{.Datacenter}}{{end}}': "dc1",
            f'{{{{with node "{server}"}}}}{{{{.Node.Datacenter}}}} {{{{len .Services}}}}{{{{end}}}}': "dc2 2",
        }
        assert render(dc2, "\n".join(lines), "--consul").split("\n") == list(lines.values())
        assert render(dc2, '{% for server in service("consul") %}{{ server.node }}{% endfor %}') == server
