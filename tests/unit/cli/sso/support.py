"""A cluster with a browser login in the test's process, and a stand-in for the browser."""

import ssl
import threading
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

from coordd.access.sealing import hash_of
from coordd.client import Client, request_types
from coordd.messages.client import ReplyBody
from coordd.messages.command import AclBootstrap, KvPut
from coordd.messages.query import Query
from coordd.server.runtime.key_fetch import start_key_fetch
from tests.support.oidc_provider import CLIENT_ID, GROUP, OidcProvider
from tests.support.server.one_server import OneServer
from tests.support.waiting import TIMEOUT_S
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli

ROOT, READ_ONLY = "management-secret", "builtin/global-read-only"
LOGIN = ("login", "--port", "0")


class FaultyCluster(SmallCluster):
    """`alter` may replace a reply, after its request has taken effect."""

    alter: Callable[[ReplyBody], ReplyBody] | None = None

    def send(self, connection: bytes, request: int, body: ReplyBody) -> None:
        super().send(connection, request, self.alter(body) if self.alter else body)


@dataclass
class Site:
    """A cluster with access control and the key `color`."""

    cluster: FaultyCluster
    provider: OidcProvider
    home: Path

    def cli(self, *options: str, **variables: str) -> Cli:
        """Return coordctl without a destination of its own."""
        return Cli({"HOME": str(self.home), "COORD_TIMEOUT_S": "60"} | variables, options)

    @property
    def user(self) -> Cli:
        return self.cli(*self.cluster.option)

    @property
    def admin(self) -> Cli:
        return self.cli(*self.cluster.option, COORD_TOKEN=ROOT)

    @property
    def logins(self) -> dict[Path, str]:
        return {file: file.read_text() for file in self.home.glob(".local/state/coordd/logins/*")}

    def set_up(self, *options: str) -> None:
        self.admin("acl", "sso", "setup", self.provider.url, "--client-id", CLIENT_ID, *options)
        self.admin("acl", "sso", "allow", GROUP, "--policy", READ_ONLY)

    def read[T](self, query: Query, kind: type[T]) -> T:
        option, value = self.cluster.option
        target: dict[str, Any] = {"agent": f"ipc://{value}"} if option == "--agent" else {"servers": [value]}
        with Client(**target, token=ROOT, timeout=TIMEOUT_S) as client:
            return request_types.expect(client.read(query).value, kind)


@contextmanager
def new_site(provider: OidcProvider, home: Path, socket: Path | None = None) -> Iterator[Site]:
    with mock.patch.object(OneServer, "_start_key_fetch", staticmethod(start_key_fetch)):
        cluster = FaultyCluster(socket)
        try:
            cluster.seed(KvPut("color", b"blue"))
            cluster.seed(AclBootstrap("root", hash_of(ROOT)))
            yield Site(cluster, provider, home)
        finally:
            cluster.stop()


def visit(url: str, ca_cert: str = "") -> int:
    """Open a URL without a proxy, follow its redirects, and return the last status."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if ca_cert:
        context.load_verify_locations(cadata=ca_cert)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    try:
        response = opener.open(url, timeout=TIMEOUT_S)
    except urllib.error.HTTPError as error:
        response = error
    with closing(response):
        return int(response.status)


@contextmanager
def browser(behaviour: Callable[[str], object] = visit) -> Iterator[None]:
    """Give the URL of each login in this process to `behaviour`, on a thread."""
    threads: list[threading.Thread] = []

    def start(url: str) -> None:
        threads.append(threading.Thread(target=behaviour, args=(url,)))
        threads[-1].start()

    with mock.patch("coordd_cli.access.sso.browser.open_browser", start):
        try:
            yield
        finally:
            for thread in threads:
                thread.join()
