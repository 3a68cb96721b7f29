"""Check that an agent without capabilities serves the `more_addresses` that appear after its start.

unshare --net python -m tests.unit.agent.support.late_addresses DIRECTORY
"""

import http.client
import ssl
import subprocess
import sys
from pathlib import Path

import dns.message
import dns.query
import dns.rcode

from coordd_cli.access.certificates import create_authority, create_certificate
from tests.support.waiting import TIMEOUT_S
from tests.unit.agent.support.processes import HOST, AgentProcess

IPV4, IPV6 = "192.0.2.1", "2001:db8::1"
PORTS = {"dns": 8600, "http": 8500, "http.tls": 8501}
ADD_BRIDGE = f"""
link add late type veth peer name peer
link set late up
link set peer up
address add {IPV4}/24 dev late
address add {IPV6}/64 dev late nodad
"""


class UnprivilegedAgent(AgentProcess):
    fork = False

    def command(self) -> list[str]:
        return ["setpriv", "--bounding-set=-all", "--inh-caps=-all", "--no-new-privs", *super().command()]


def ip(commands: str) -> None:
    subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)


def check_listeners(host: str, tls: ssl.SSLContext) -> None:
    query = dns.message.make_query("coord", "TXT")
    for ask in (dns.query.udp, dns.query.tcp):
        assert ask(query, host, port=PORTS["dns"], timeout=TIMEOUT_S).rcode() == dns.rcode.NOERROR
    for connection in (
        http.client.HTTPConnection(host, PORTS["http"], timeout=TIMEOUT_S),
        http.client.HTTPSConnection(host, PORTS["http.tls"], timeout=TIMEOUT_S, context=tls),
    ):
        connection.request("GET", "/v1/none")  # the answer needs no server
        assert connection.getresponse().status == 404
        connection.close()


def main(directory: Path) -> None:
    ip("link set lo up")
    authority = create_authority(directory, "ca", 30)
    files = create_certificate(authority, directory, "h1", 30, [], [HOST, IPV4, IPV6], client=False)
    tls = ssl.create_default_context(cafile=authority.certificate)
    agent = UnprivilegedAgent(directory, PORTS["dns"], 8311)
    text, expected = agent.config.read_text().partition("[http]")[0], []
    for table, port in PORTS.items():
        late = [f"{IPV4}:{port}", f"[{IPV6}]:{port}"]
        text += f'[{table}]\naddress = "{HOST}:{port}"\nmore_addresses = {late}\n'
        expected += [f"{table}.more_addresses {address}" for address in late]
    agent.config.write_text(f'{text}cert_file = "{files.certificate}"\nkey_file = "{files.key}"\n')
    with agent.running():
        warnings = [line["event"] for line in agent.lines() if line["level"] == "warning"]
        assert [text.partition(" is not")[0] for text in warnings if "more_addresses" in text] == expected, warnings
        check_listeners(HOST, tls)
        for _ in range(2):  # Podman removes its bridge with the last container
            ip(ADD_BRIDGE)
            check_listeners(IPV4, tls)
            check_listeners(IPV6, tls)
            ip("link delete late")
    agent.config.write_text(agent.config.read_text().replace(f"{HOST}:8600", "192.0.2.2:8600"))
    failed = subprocess.run(agent.command(), capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert failed.returncode == 4
    assert "dns.address 192.0.2.2:8600 can't be used: cannot assign requested address" in failed.stderr


if __name__ == "__main__":
    main(Path(sys.argv[1]))
