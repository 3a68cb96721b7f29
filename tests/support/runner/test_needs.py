"""The `needs` marker."""

from unittest import mock

import pytest

from tests.support.runner.needs import skip_without


def skipped(*needs: pytest.MarkDecorator) -> list[str]:
    item = mock.Mock(iter_markers=lambda _: [decorator.mark for decorator in needs])
    skip_without(item)
    return [call.args[0].kwargs["reason"] for call in item.add_marker.call_args_list]


def test_skip_reason_names_the_missing_requirement() -> None:
    needs = pytest.mark.needs
    assert skipped(needs("sh"), needs("no-such-program", "sh")) == ["needs no-such-program"]
    assert skipped(needs("sh")) == skipped() == []
