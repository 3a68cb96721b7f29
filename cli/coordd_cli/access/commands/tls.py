"""`coordctl tls`: create certificates for the agents' HTTPS API. Servers and agents authenticate
each other with CURVE keys instead (`coordctl keygen`)."""

from pathlib import Path
from typing import Annotated

import typer

from coordd_cli.core.call import Call, command
from coordd_cli.core.files import give_to_service
from coordd_cli.core.parsing.command_groups import noun
from coordd_cli.core.parsing.values import duration_in

app = noun()
ca = noun("Create a certificate authority (CA).")
cert = noun("Create certificates signed by the CA.")
app.add_typer(ca, name="ca")
app.add_typer(cert, name="cert")


Days = Annotated[float, duration_in("d", "How long it is valid; a plain number means days.", minimum=1, maximum=36_500)]
Directory = Annotated[Path, typer.Option("--dir", help="Directory for the files.")]


@ca.command("create")
@command
def create_ca(
    call: Call,
    folder: Directory = Path(),
    name: Annotated[str, typer.Option(help="The CA's name in certificates.")] = "coordd CA",
    days: Days = 1_825,
) -> None:
    """Create ca.pem, which clients need, and ca-key.pem, which must be kept secret."""
    from coordd_cli.access.certificates import create_authority

    written = create_authority(folder, name, days)
    call.render.record({"certificate": str(written.certificate), "key": str(written.key)})


@cert.command("create")
@command
def create_cert(
    call: Call,
    name: Annotated[
        str, typer.Argument(help="The host or client that the certificate identifies; also names the files.")
    ],
    folder: Directory = Path(),
    dns: Annotated[list[str] | None, typer.Option(help="An additional DNS name of the host. May be repeated.")] = None,
    ip: Annotated[list[str] | None, typer.Option(help="An address of the host. May be repeated.")] = None,
    client: Annotated[
        bool, typer.Option("--client", help="Create a client certificate instead of an agent's.")
    ] = False,
    days: Days = 365,
) -> None:
    """Create NAME.pem and NAME-key.pem, signed by the CA in the same directory. An agent's certificate also covers
    localhost."""
    from coordd_cli.access.certificates import Written, create_certificate

    authority = Written(folder / "ca.pem", folder / "ca-key.pem")
    names = [] if client else list(dict.fromkeys([name, "localhost", *(dns or ())]))
    addresses = [] if client else list(dict.fromkeys(["127.0.0.1", "::1", *(ip or ())]))
    written = create_certificate(authority, folder, name, days, names, addresses, client=client)
    give_to_service(*written)
    call.render.record({"certificate": str(written.certificate), "key": str(written.key)})
