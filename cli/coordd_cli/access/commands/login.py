"""`coordctl login` and `coordctl logout`. The package `sso` has the steps."""

import json
import os
from pathlib import Path
from typing import Annotated, TypeAlias

import typer

from coordd.errors import CoorddError, DeniedError, NotFoundError
from coordd.messages.client import Servers, ServersRequest
from coordd.messages.query import TokenInfo
from coordd.processes.advice import shell_command
from coordd_cli.access.token_options import in_cells
from coordd_cli.core.call import EXPIRED_LOGIN, Call, UsageError, command, has_logins
from coordd_cli.core.settings import LOGIN_PORT, Resolved, user_file

Address: TypeAlias = Annotated[
    str, typer.Argument(help="An agent's HTTPS address. By default, the destination of all other commands.")
]


@command
def login(
    call: Call,
    address: Address = "",
    port: Annotated[
        int, typer.Option(min=0, max=65535, help="The local port to which the browser returns; 0 means any.")
    ] = LOGIN_PORT,
    status: Annotated[
        bool, typer.Option("--status", help="Only show the saved login. Exit code 4 if there is no valid one.")
    ] = False,
) -> None:
    """Later commands use the login if you name the same destination, by an option, a variable or a
    coordctl.toml, and give no other token. Your jobs with that destination use it too.

    The browser is the program in BROWSER, or the desktop's. Over SSH, open the printed address yourself, and paste the
    address of the page that then fails to load.
    """
    configured = call.resolved
    file = _select_destination(call, address)
    token = _saved_token(call, file) if status else _log_in(call, file, port)
    person = {"name": token.description, "roles": token.details.role_names}
    expires = in_cells(token.details)["expires"]
    call.render.record(person | {"expires": expires, "accessor": token.accessor, "token_file": str(file)})
    for line in _usage_notes(configured, address, file):
        call.render.note(line)


@command
def logout(call: Call, address: Address = "") -> None:
    """You stay logged in at the identity provider."""
    from coordd_cli.access.sso import tokens
    from coordd_cli.core import saved_login as saved

    configured = call.resolved
    file = _select_destination(call, address)
    if not os.path.lexists(file):
        call.render.done("you were not logged in", logged_out=False)
        if has_logins(os.environ):
            call.render.note("warning: a login for another destination is still saved: run coordctl logout ADDRESS")
        if configured.names_token:
            call.render.note(f"warning: the token that {configured.token_source} names was not revoked")
        return
    if not (secret := saved.read(file)):
        raise CoorddError(
            f"{file} is damaged or can't be read, so its token stays valid until it expires; "
            "an operator can revoke the token with `coordctl acl token delete`. To discard the login, delete that file"
        )
    tokens.revoke(call.link, secret)  # if this fails, the file stays for another attempt
    file.unlink(missing_ok=True)
    call.render.done("logged out", logged_out=True)
    if configured.names_token and configured.token_path == file:
        call.render.note(f"warning: {configured.token_source} still names the deleted file")


def _select_destination(call: Call, address: str) -> Path:
    """Make the call use this address, if there is one, and no token. Return the file of that destination's
    login. Raises: UsageError."""
    from coordd.access.sso import is_secure
    from coordd_cli.core import saved_login as saved

    resolved = call.resolved
    if resolved.settings.datacenter:
        raise UsageError(f"a login can't use {resolved.source('datacenter')}: name an agent of that datacenter")
    if address:
        resolved = resolved.with_http(address)
        if not resolved.over_http:
            raise UsageError("name only one destination: an address, --agent or --server")
    if resolved.over_http and not is_secure(url := saved.canonical_url(resolved.settings.http)):
        raise UsageError(f"a login at {url} would not be encrypted: use an address that begins with https://")
    call.resolved, call.settings, call.explains_denials = resolved.without_token(), resolved.settings, False
    return saved.login_file(resolved, os.environ)


def _saved_token(call: Call, file: Path) -> TokenInfo:
    """Return the token of the saved login. Raises: DeniedError if there is no valid one."""
    from coordd_cli.access.sso import tokens
    from coordd_cli.core import saved_login as saved

    if not os.path.lexists(file):
        raise DeniedError("you are not logged in: run coordctl login")
    if (token := tokens.find(call.link, saved.read(file))) is None:
        raise DeniedError(f"{EXPIRED_LOGIN}: run coordctl login")
    return token


def _log_in(call: Call, file: Path, port: int) -> TokenInfo:
    """Get and save a new token, and only then revoke the earlier one, so that running commands can switch."""
    import uuid

    from coordd.access.sealing import hash_of
    from coordd.access.sso import nonce_of
    from coordd_cli.access.sso import browser, tokens
    from coordd_cli.core import saved_login as saved

    if not (options := tokens.read_options(call.link)).issuer:
        raise NotFoundError("this cluster has no browser login; an operator can add one: coordctl acl sso setup")
    cluster = call.link.request(ServersRequest(), Servers)
    saved.prepare_directory(file)
    secret = str(uuid.uuid4())
    id_token = browser.get_id_token(options, nonce_of(hash_of(secret)), port, call.settings.timeout_s, call.render.note)
    token = tokens.create(call.link, id_token, secret, cluster.datacenter or cluster.cluster_name)
    earlier = saved.read(file)
    saved.write(file, secret)
    try:
        tokens.revoke(call.link, earlier)
    except CoorddError as error:
        call.render.note(f"warning: the earlier login may stay valid until it expires: {error}")
    return token


def _usage_notes(configured: Resolved, address: str, file: Path) -> list[str]:
    """Return what the user must change so that commands with the `configured` settings use this login."""
    from coordd_cli.core import saved_login as saved

    is_same_destination = saved.login_file(configured, os.environ) == file
    notes = [] if is_same_destination else _address_notes(configured, address)
    if configured.token_path == file:
        return notes
    if is_same_destination and not saved.is_named_by_user(configured, os.environ):
        notes += ["Commands don't use a login for this host's default destination. To use it in this shell:"]
        notes += [f"  {shell_command('export COORD_TOKEN_FILE={}', file)}"]
    if configured.names_token:
        notes += [f"warning: commands ignore this login while {configured.token_source} names a token"]
    return notes


def _address_notes(configured: Resolved, address: str) -> list[str]:
    from coordd_cli.core import saved_login as saved

    if saved.is_written_by_setup(user_file(os.environ)):  # the host's jobs rely on that file
        return ["To use this address and login in this shell:", f"  {shell_command('export COORD_HTTP={}', address)}"]
    notes = [
        f"To use this address and login in later commands, add this line to {user_file(os.environ)}:",
        f"  http = {json.dumps(address, ensure_ascii=False)}",
    ]
    for key in ("agent", "servers", "http"):
        if configured.is_from_user_file(key):
            notes += [f"It must replace the setting {key} there."]
        elif configured.source(key).startswith("COORD_"):
            notes += [f"That line has no effect while {configured.source(key)} is set."]
    return notes
