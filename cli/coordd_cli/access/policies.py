"""Replace the rules of a policy, and keep its other fields."""

import re
import uuid
from collections.abc import Iterable
from contextlib import suppress

from coordd.access.builtin import GLOBAL_MANAGEMENT
from coordd.access.consul_rules import Translated
from coordd.access.policy import with_acl_read
from coordd.access.policy_text import fitted
from coordd.access.rule_mistakes import (
    LeadingSlashError,
    LiteralNameError,
    check_beside_management,
    check_strictly,
    ignored_note,
)
from coordd.errors import ConflictError, DeniedError, InvalidError
from coordd.messages.acl import AclSetPolicy, AclSetToken
from coordd.messages.command import Done
from coordd.messages.query import ListPolicies, Policies, PolicyInfo
from coordd.processes.advice import shell_command
from coordd_cli.core.call import Call

_MAX_ATTEMPTS = 10
_DERIVED_ID = re.compile(r"\w{8}-\w{4}-5\w{3}-\w{4}-\w{12}")
"""A policy of feature level 1 has a UUID of version 5, derived from its name. Later policies get random ones."""


def refuse_mistakes(call: Call, translated: Translated, *, keep_slash: bool, literal_names: bool) -> None:
    """Raises: InvalidError if a rule would not do what it says."""
    try:
        check_strictly(translated, keep_slash=keep_slash, literal_names=literal_names)
    except InvalidError as error:
        raise InvalidError(with_option(error)) from error
    if note := ignored_note(translated):
        call.render.note(note)


def refuse_ignored_denials(call: Call, token: AclSetToken, added: Iterable[str]) -> None:
    """Raises: InvalidError if this is a management token, and a policy that it gains has a denial."""
    if token.management or GLOBAL_MANAGEMENT in token.grants.policies:
        with suppress(DeniedError):  # the write then names the permission that it needs
            for name in filter(None, added):
                for policy in call.link.read(ListPolicies(name), Policies, "default").policies:
                    check_beside_management(policy.name, policy.rules)


def with_option(error: InvalidError) -> str:
    """Return the error's text, with the option that accepts the refused rule if there is one."""
    if isinstance(error, LeadingSlashError):
        return f"{error.text}, or pass --keep-slash if the slash is part of the name"
    if isinstance(error, LiteralNameError):
        return f"{error.text}, or pass --literal-names if you mean exactly this name"
    return error.text


def stored_policy(call: Call, name: str) -> PolicyInfo | None:
    """Return the policy that a write would replace. A large one lacks its rules.

    Raises: ConflictError if the write would create a policy whose name differs from another's only in case.
    """
    policies: tuple[PolicyInfo, ...] = ()
    with suppress(DeniedError):  # the write then names the permission that it needs
        policies = call.link.read(ListPolicies(matching=(name,), brief=True), Policies, "default").policies
    similar = {info.name: info for info in policies if info.name.lower() == name.lower()}
    if similar and name not in similar:
        raise ConflictError(
            f"policy {min(similar)} exists, and {name} differs from it only in case; "
            "to replace that policy, spell its name exactly, or else choose another name"
        )
    return similar.get(name)


def set_policy(call: Call, name: str, rules: str, text: str, description: str | None) -> Done:
    """Create a policy, or replace its rules. A `description` of None keeps the stored one."""
    for _attempt in range(_MAX_ATTEMPTS):
        old = stored_policy(call, name) or PolicyInfo(name, "", "", 0, 0)
        command = AclSetPolicy(
            old.id or str(uuid.uuid4()),
            name,
            rules,
            text,
            old.description if description is None else description,
            old.datacenters,
            old.here,
            old.modify_index,
        )
        if (done := call.link.write(fitted(command), Done)).ok:
            return done
    raise ConflictError(f"policy {name} is being modified concurrently, so it was left unchanged; try again")


def implies_acl_read(policy: PolicyInfo, rules: str) -> bool:
    """Return whether these rules grant acl:read in this policy, as an `operator` rule does at feature level 1."""
    # A policy keeps its id when `policy write` converts it, and a later `policy put` erases the text.
    has_old_id = not policy.id or _DERIVED_ID.fullmatch(policy.id) is not None
    return has_old_id and not policy.text and with_acl_read(rules) != rules


def warn_of_implied_acl_read(call: Call, policy: PolicyInfo, rules: str) -> None:
    if implies_acl_read(policy, rules):
        write = shell_command("coordctl acl policy write {}", policy.name)
        call.render.note(
            f"warning: policy {policy.name} was created in the form of feature level 1, so its operator rule "
            f"also grants acl:read, unless `{write}` has replaced it since"
        )
