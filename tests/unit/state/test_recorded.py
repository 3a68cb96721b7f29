"""The recorded logs of all feature levels still give their recorded results and digests. See `recording.py`."""

from pathlib import Path

import pytest

from coordd.messages import levels
from coordd.messages.command import Done, Failure, LockGrant
from coordd.messages.query import Transacted
from coordd.state.machine import Machine
from tests.unit.state import recording

FILES = sorted(recording.DIRECTORY.glob("level-*.jsonl"))


def test_every_level_has_its_file() -> None:
    expected = {recording.file_of(level) for level in range(levels.FIRST, levels.SUPPORTED + 1)}
    assert set(FILES) == expected, "record the new level: python -m tests.unit.state.recording"


@pytest.mark.slow
@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_rule_93_recorded_log_of_a_level_has_the_same_results_and_digests(path: Path) -> None:
    recorded = recording.load(path)
    assert recorded
    now = recording.replay((line.term, bytes.fromhex(line.entry)) for line in recorded)
    for then, line in zip(recorded, now, strict=True):
        assert line == then, f"{path.name}: entry {then.index} ({then.kind}) has another result or digest now"


@pytest.mark.slow
@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_recorded_log_has_the_same_digest_in_one_batch(path: Path) -> None:
    recorded = recording.load(path)
    machine = Machine.open(":memory:")
    machine.apply(1, [(line.term, bytes.fromhex(line.entry)) for line in recorded])
    assert f"{machine.digest:032x}" == recorded[-1].digest
    machine.close()


@pytest.mark.parametrize("level", range(levels.FIRST, levels.SUPPORTED + 1))
def test_recorded_log_has_every_command_with_success_and_failure(level: int) -> None:
    outcomes: dict[str, set[str]] = {}
    for line in recording.load(recording.file_of(level)):
        match line.result:
            case Done(ok=ok):
                outcomes.setdefault(line.kind, set()).add("done" if ok else "refused")
            case Transacted(errors=errors):
                outcomes.setdefault(line.kind, set()).add("refused" if errors else "done")
            case LockGrant(token=token):
                outcomes.setdefault(line.kind, set()).add("held" if token else "waits")
            case Failure(code=code):
                outcomes.setdefault(line.kind, set()).add(code)
            case None:
                pass
    kinds = {kind.__name__ for kind, introduced in levels.INTRODUCED.items() if introduced <= level}
    assert set(outcomes) == kinds
    always_done = {"KvDeleteTree", "DestroySession", "AclDeleteToken", "AclConfigure"}
    always_done |= {"AclRemovePolicy", "AclRemoveRole", "AclRemoveMethod", "AclRemoveBindingRule", "ForgetAside"}
    always_done |= {"ForgetCommits", "RecordBackup", "PurgeVersions"}
    if level == levels.FIRST:
        always_done.add("RaiseFeatureLevel")  # there is no level above
    assert {kind for kind, seen in outcomes.items() if len(seen) < 2} <= always_done


def test_recorded_file_is_never_written_again(capsys: pytest.CaptureFixture[str]) -> None:
    before = [path.read_bytes() for path in FILES]
    assert recording.main() == 1
    assert "never written again" in capsys.readouterr().out
    assert [path.read_bytes() for path in FILES] == before
