"""The warnings that a reload returns to its caller."""

import asyncio
import logging

import pytest

from coordd_agent.services.config_warnings import MAX_WARNINGS, reload_with_warnings
from coordd_agent.settings_file import is_reloadable

log = logging.getLogger(__name__)


@pytest.mark.usefixtures("real_io")
async def test_reload_gets_the_warnings_of_its_thread_but_not_of_other_tasks() -> None:
    async def reload(name: str) -> str:
        await asyncio.to_thread(log.warning, "%s", name)
        log.error("errors are reported separately")
        return name

    results = await asyncio.gather(
        reload_with_warnings(lambda: reload("a"), lambda: ["a", "later"]),
        reload_with_warnings(lambda: reload("b"), list),
    )
    assert [*results] == [("a", ("a", "later")), ("b", ("b",))]


async def test_warnings_of_a_reload_are_limited() -> None:
    many = [f"{number} {'x' * 5000}" for number in range(MAX_WARNINGS + 7)]
    _, warnings = await reload_with_warnings(lambda: asyncio.sleep(0), lambda: many)
    assert (len(warnings), len(warnings[0]), warnings[-1][:6]) == (MAX_WARNINGS + 1, 1000, "7 more")


def test_dns_listeners_and_cache_sizes_need_a_restart() -> None:
    assert not any(map(is_reloadable, ("dns.more_addresses", "dns.packet_cache_entries", "dns.packet_cache_bytes")))
