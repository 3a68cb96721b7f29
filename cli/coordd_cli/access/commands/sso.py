"""`coordctl acl sso`: the auth method for people, with a role and a binding rule for each group.

Every `coordctl acl` imports this module, so the work is in `access/sso/admin.py`.
"""

from pathlib import Path
from typing import Annotated, TypeAlias

import typer

from coordd_cli.access.token_options import PolicyNames
from coordd_cli.core.call import Call, UsageError, command
from coordd_cli.core.parsing.command_groups import noun
from coordd_cli.core.parsing.values import duration

app = noun("Let people log in with a browser, by OpenID Connect.")
Group: TypeAlias = Annotated[str, typer.Argument(help="A group, exactly as the provider's ID tokens name it.")]


@app.command("setup")
@command
def setup(
    call: Call,
    issuer: Annotated[str | None, typer.Argument(help="The provider's issuer, such as https://id.example.com.")] = None,
    client_id: Annotated[
        str | None, typer.Option(metavar="ID", help="A public client with PKCE that only this cluster uses.")
    ] = None,
    ttl: Annotated[int | None, duration("How long a login lasts, from 1m to 24h; 8h by default.")] = None,
    name_claim: Annotated[
        str | None, typer.Option(metavar="CLAIM", help="The claim that names a person; email by default.")
    ] = None,
    groups_claim: Annotated[
        str | None, typer.Option(metavar="CLAIM", help="The claim that lists a person's groups; groups by default.")
    ] = None,
    scope: Annotated[
        list[str] | None,
        typer.Option(help="Ask for this scope instead of profile, email and groups. May be repeated."),
    ] = None,
    ca_file: Annotated[
        str | None,
        typer.Option(metavar="FILE", help="The CA of the provider's certificate; the system's CAs by default."),
    ] = None,
) -> None:
    """Name the identity provider, or change its settings.

    The first setup needs the issuer and --client-id. A repetition keeps all that you don't name, and an empty value,
    as in --scope '', restores the default of a claim, the scopes or the CA.

    At the provider, allow the redirect addresses that `coordctl acl sso show` prints.
    """
    from coordd_cli.access.sso import admin, method

    scopes = " ".join(scope).split() if scope else None
    ca_cert = admin.read_ca(Path(ca_file)) if ca_file else ca_file
    admin.setup(call, method.MethodChange(issuer, client_id, ttl, name_claim, groups_claim, scopes, ca_cert))


@app.command("allow")
@command
def allow(
    call: Call,
    group: Group,
    policy: PolicyNames = None,
    management: Annotated[bool, typer.Option("--management", help="Grant all permissions.")] = False,
) -> None:
    """Let a group's members log in, and add policies to those that the group has."""
    from coordd.access.builtin import GLOBAL_MANAGEMENT
    from coordd_cli.access.sso import admin

    if not (policy or management):
        raise UsageError("name the group's permissions with --policy or --management")
    admin.allow(call, group, [*(policy or ()), *([GLOBAL_MANAGEMENT] if management else ())])


@app.command("disallow")
@command
def disallow(call: Call, group: Group) -> None:
    """Take all policies from a group, even from members who are logged in. Exit code 3 if it has none."""
    from coordd_cli.access.sso import admin

    admin.disallow(call, group)


@app.command("show")
@command
def show(call: Call) -> None:
    """Show the settings, the redirect addresses and the groups. Exit code 3 if there is no browser login."""
    from coordd_cli.access.sso import admin

    admin.show(call)


@app.command("remove")
@command
def remove(call: Call) -> None:
    """Delete the browser login, the roles of its groups, and the tokens of all who are logged in.

    Your own token must not come from a login.
    """
    from coordd_cli.access.sso import admin

    admin.remove(call)
