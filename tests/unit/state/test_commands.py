"""Properties in the command table: which commands free space, and which permissions they need."""

import pytest

from coordd.access.authorizer import DENY_ALL
from coordd.messages import acl
from coordd.messages import command as c
from coordd.messages.keyspace import Choice, DeleteRange, KvChange, Put
from coordd.messages.lock import AcquireLocks, ReleaseLocks
from coordd.messages.prepared_query import DeletePreparedQuery
from coordd.state.commands import frees_space
from tests.support.state.harness import StateHarness


@pytest.mark.parametrize(
    ("command", "frees"),
    [
        (c.Deregister("n"), True),
        (acl.AclRemoveRole("r"), True),
        (c.Transaction((c.Step(change=c.KvDelete("a")), c.Step(look=c.Look("key", "a")))), True),
        (c.Transaction((c.Step(change=c.KvDelete("a")), c.Step(change=c.KvPut("b", b"")))), False),
        (c.CreateSession("s", "n"), False),
        (c.SetDrain("n"), True),
        (c.SetDrain("n", reason=""), False),
        (KvChange(Choice(success=(DeleteRange("a", "b"), Choice()))), True),
        (KvChange(Choice(failure=(Put("a", b""),))), False),
    ],
)
def test_only_deleting_commands_free_space(command: c.Command, frees: bool) -> None:
    assert frees_space(command) is frees


@pytest.mark.parametrize(
    "command",
    [
        AcquireLocks("s", ()),
        ReleaseLocks("s", ()),
        c.UpdateCoordinates(()),
        DeletePreparedQuery("q"),
        c.Transaction(()),
        KvChange(Choice()),
    ],
)
def test_token_without_write_permission_cannot_fill_the_log_with_empty_commands(
    state: StateHarness, command: c.Command
) -> None:
    assert not all(needed.granted(DENY_ALL) for needed in state.machine.required(command))
