"""The backups of a directory are ordered by time, and then by index."""

from pathlib import Path

from coordd_cli.backups.files import kept_in


def test_backups_of_one_second_are_ordered_by_index(tmp_path: Path) -> None:
    names = ["140500Z.snap", "140500Z-998.snap", "140500Z-1003.snap", "140501Z-7.partial"]
    files = [tmp_path / f"state-20260301T{name}" for name in names]
    for file in files:
        file.touch()
    assert kept_in(tmp_path) == files
