"""The firewall rules for the containers' address, in network namespaces that are joined by veth pairs."""

from pathlib import Path

import pytest

from tests.support.interfaces import run_in_network

RULES = Path(__file__).parents[3] / "configs/containers/coordd-address.nft"
ADMITTED = ["docker0", "docker_gwbridge", "br-0123456789ab", "podman0", "podman1", "cni-podman0", "cni-podman1"]
DROPPED = ["eth0", "br0", "cni0"]
PROBE = """
import socket, subprocess, sys

CLIENT = '''
import socket, subprocess, sys
print(flush=True)
sys.stdin.read()
commands = "address add %s.2/24 dev peer\\\\nlink set peer up\\\\nroute add default via %s.1" % (sys.argv[1], sys.argv[1])
subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)
with socket.socket(type=socket.SOCK_DGRAM) as sock:
    sock.settimeout(30)
    sock.sendto(b"query", ("169.254.53.53", 53))
    sock.sendto(b"end", (sys.argv[1] + ".1", 53))
    sock.recv(16)
'''
subprocess.run(["nft", "-f", rules], check=True)
with socket.socket(type=socket.SOCK_DGRAM) as server:
    server.bind(("", 53))
    server.settimeout(30)
    for number, name in enumerate(interfaces):
        command = ["unshare", "--net", sys.executable, "-c", CLIENT, f"10.0.{number}"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as client:
            client.stdout.readline()
            commands = f"link add {name} up type veth peer name peer netns {client.pid}\\n"
            commands += f"address add 10.0.{number}.1/24 dev {name}"
            subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)
            client.stdin.close()
            while (received := server.recvfrom(16))[0] != b"end":
                print(name)
            server.sendto(b"", received[1])
"""
"""Prints the interfaces through which a query arrives. A later packet, which no rule drops, ends the wait."""


@pytest.mark.needs("mounts", "ip", "nft")
def test_only_the_bridges_of_engines_reach_the_address() -> None:
    code = f"rules, interfaces = {str(RULES)!r}, {ADMITTED + DROPPED}\n{PROBE}"
    assert run_in_network(code, [], "address add 169.254.53.53/32 dev lo scope host").split() == ADMITTED
