"""Reads the facts about this host that the conversion of Consul's settings needs."""

import socket

from coordd.resolver.host_address import is_assigned
from coordd.settings.formats import is_ip
from coordd_cli.consul.config_files import read_certificates
from coordd_cli.consul.conversion import HostFacts
from coordd_cli.watching.go.addresses import find_address, interfaces, render


def this_host(address: str = "", public_key: str = "", servers: tuple[tuple[str, str], ...] = ()) -> HostFacts:
    """`address` is used if Consul's settings name none."""
    known = list(interfaces())
    return HostFacts(
        socket.gethostname(),
        lambda text: find_address(text or address, known),
        public_key,
        servers,
        read_certificates,
        lambda own: not is_ip(own) or is_assigned(own),
        lambda text: render(text, known),
    )
