"""An empty id must not widen the step `deregister` to the whole node."""

from typing import Any

import pytest

from coordd.client.transactions import deregister
from coordd.errors import InvalidError
from coordd.messages.command import Deregister


@pytest.mark.parametrize("ids", [{"service": ""}, {"check": ""}, {"service": "", "check": ""}])
def test_empty_id_is_refused(ids: dict[str, Any]) -> None:
    with pytest.raises(InvalidError, match="is empty"):
        deregister("n1", **ids)


@pytest.mark.parametrize("ids", [{}, {"service": "web"}, {"check": "alive"}, {"service": "web", "check": ""}])
def test_step_removes_what_it_names(ids: dict[str, Any]) -> None:
    assert deregister("n1", **ids).change == Deregister("n1", ids.get("service", ""), ids.get("check", ""))
