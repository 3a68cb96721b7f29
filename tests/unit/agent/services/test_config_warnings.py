"""The warnings that a reload returns to its caller."""

import asyncio
import logging
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from coordd_agent.services.config_warnings import MAX_WARNINGS, collect_warnings, reload_with_warnings
from coordd_agent.settings_file import is_reloadable, read_settings

log = logging.getLogger(__name__)

KEY = "C?SDg=U^5YgHYO2yyVD=iE2WI3uY^?>fIOxeE+0x"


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


def warnings_of_reading(directory: Path, settings: str = 'services_dir = "services.d"') -> list[str]:
    (directory / "agent.toml").write_text(f'{settings}\nservers = [{{address = "127.0.0.1:1", public_key = "{KEY}"}}]')
    with collect_warnings() as warnings:
        read_settings(directory / "agent.toml")
    return warnings


def test_warning_names_the_paths_of_consul_that_may_still_exist(tmp_path: Path) -> None:
    file, old, unknown = tmp_path / "consul-paths", tmp_path / "consul d", tmp_path / ("x" * 300)
    assert warnings_of_reading(tmp_path) == []
    file.write_text(f"# {tmp_path}\n\n{old}\n{tmp_path}/gone.json\n")
    assert warnings_of_reading(tmp_path) == []
    old.mkdir()
    assert warnings_of_reading(tmp_path) == [
        f"Consul's configuration in {old} is no longer read: services and checks belong in {tmp_path}/services.d;"
        f" to end this warning, delete {file}"
    ]
    assert "belong in a directory that services_dir names" in warnings_of_reading(tmp_path, "")[0]
    file.write_text(f"{unknown}\n")
    assert "xxx" in warnings_of_reading(tmp_path)[0]


def test_directory_of_consul_that_the_agent_reads_gets_no_warning(tmp_path: Path) -> None:
    (old := tmp_path / "consul.d").mkdir()
    (old / "web.json").touch()
    (tmp_path / "services.d").symlink_to(old)
    (tmp_path / "consul-paths").write_text(f"{old}\n{old}/web.json\n")
    assert warnings_of_reading(tmp_path) == []


DAMAGES: dict[str, Callable[[Path], object]] = {
    "binary": lambda file: file.write_bytes(b"/\xff\xfe\n"),
    "zeros": lambda file: file.write_bytes(bytes(100)),
    "relative": lambda file: file.write_text("consul.d\n"),
    "huge": lambda file: file.write_text("/\n" * 2**20),
    "many": lambda file: file.write_text("".join(f"{file}.{number}\n" for number in range(2000))),
    "long": lambda file: file.write_text("".join(f"/{'x' * 5000}{number}\n" for number in range(20))),
    "directory": Path.mkdir,
    "pipe": os.mkfifo,
    "endless": lambda file: file.symlink_to("/dev/zero"),
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_damaged_list_of_paths_gets_one_complete_warning(tmp_path: Path, damage: str) -> None:
    DAMAGES[damage](tmp_path / "consul-paths")
    (warning,) = warnings_of_reading(tmp_path)
    assert warning[:1000].endswith(f"services.d; to end this warning, delete {tmp_path}/consul-paths")
