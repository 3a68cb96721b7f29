"""`coordctl keygen`: generate the key pairs that authenticate servers, and the shared cluster
secret."""

from pathlib import Path
from typing import Annotated

import typer

from coordd_cli.core.call import Call, command
from coordd_cli.core.files import give_to_service
from coordd_cli.core.parsing.command_groups import noun

app = noun()


@app.command("generate")
@command
def generate(
    call: Call,
    out: Annotated[Path | None, typer.Option(help="Write the pair to this new file, mode 0600.")] = None,
) -> None:
    """Generate a CURVE key pair and print its public key. Without --out, also print the secret key."""
    from coordd.transport.security import generate as draw
    from coordd.transport.security import write_key_file

    pair = draw()
    if out is None:
        call.render.record({"public_key": pair.public, "secret_key": pair.secret})
        return
    write_key_file(out, pair)
    give_to_service(out)
    call.render.done(pair.public, public_key=pair.public, file=str(out))


@app.command("cluster")
@command
def cluster(
    call: Call,
    out: Annotated[Path | None, typer.Option(help="Write the secret to this new file, mode 0600.")] = None,
    secret_file: Annotated[
        Path | None, typer.Option(help="Print the public key of this existing secret instead of generating one.")
    ] = None,
) -> None:
    """Generate the secret that all servers of a cluster share, and print it with its public key, which agents need."""
    from coordd.errors import ConfigError
    from coordd.transport.security import ClusterSecret, read_cluster_secret, write_secret_file

    if secret_file is not None:
        if out is not None:
            raise ConfigError("--out is for a new secret: omit --secret-file")
        public = read_cluster_secret(secret_file).pair.public
        call.render.done(public, cluster_key=public)
        return
    secret = ClusterSecret.generate()
    public = ClusterSecret(secret).pair.public
    if out is None:
        call.render.record({"secret": secret, "cluster_key": public})
        return
    write_secret_file(out, secret + "\n")
    give_to_service(out)
    call.render.done(public, cluster_key=public, file=str(out))
