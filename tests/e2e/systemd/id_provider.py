"""The minimal provider as https://id.example.com. Run it in a host's network, with a certificate whose key is beside it."""

import ssl
import sys
from pathlib import Path

from tests.support.oidc_provider import OidcProvider

HOST = "id.example.com"


class _Provider(OidcProvider):
    def server_bind(self) -> None:
        self.socket.bind(("", 443))
        self.server_port = 443


def main(certificate: Path) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, certificate.with_suffix(".key"))
    with _Provider() as provider:
        provider.socket, provider.url = context.wrap_socket(provider.socket, server_side=True), f"https://{HOST}"
        provider.serve_forever()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
