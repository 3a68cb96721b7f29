"""A parallel map that forks one child process for each item.

A child exits when it is done, even if its parent was killed, and takes its planted bugs, threads and open files with
it. Use this only in commands, because a process with threads must not fork.
"""

import os
import pickle
import selectors
import signal
import sys
import time
import traceback
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field

_READ_BYTES = 1 << 16


@dataclass
class _Child[Item]:
    item: Item
    pid: int
    pipe: int
    deadline: float
    output: bytearray = field(default_factory=bytearray)


def map_forked[Item, Result](
    work: Callable[[Item], Result], items: Iterable[Item], jobs: int, seconds: float = float("inf")
) -> Iterator[tuple[Item, Result | None]]:
    """Yield each item with `work(item)`, in order of completion.

    The result is None if the child died or took longer than `seconds`. Closing the iterator kills the running
    children.
    """
    waiting = iter(items)
    selector = selectors.DefaultSelector()
    running: dict[int, _Child[Item]] = {}
    try:
        while True:
            while len(running) < jobs and (begun := _fork_next(work, waiting, seconds)) is not None:
                running[begun.pipe] = begun
                selector.register(begun.pipe, selectors.EVENT_READ)
            if not running:
                return
            for child in _wait_for_children(selector, running):
                selector.unregister(child.pipe)
                del running[child.pipe]
                yield child.item, _result(child)
    finally:
        for child in running.values():
            _reap(child)
        selector.close()


def _fork_next[Item, Result](
    work: Callable[[Item], Result], waiting: Iterator[Item], seconds: float
) -> _Child[Item] | None:
    for item in waiting:
        ours, theirs = os.pipe()
        sys.stdout.flush()
        sys.stderr.flush()
        pid = os.fork()
        if pid == 0:
            _run_child(work, item, theirs)
        os.close(theirs)
        return _Child(item, pid, ours, time.monotonic() + seconds)
    return None


def _run_child[Item, Result](work: Callable[[Item], Result], item: Item, pipe: int) -> None:
    """Send the result and exit. The pipe stays open until then, because the parent kills the child at EOF."""
    try:
        file = os.fdopen(pipe, "wb")
        pickle.dump(work(item), file)
        file.flush()
    except BrokenPipeError:
        pass  # the parent is gone
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(0)


def _wait_for_children[Item](selector: selectors.BaseSelector, running: dict[int, _Child[Item]]) -> list[_Child[Item]]:
    """Wait for EOF from a child or for a deadline, and return the children that are done."""
    first = min(child.deadline for child in running.values())
    timeout = None if first == float("inf") else max(0.0, first - time.monotonic())
    ended = []
    for key, _ in selector.select(timeout):
        child = running[key.fd]
        chunk = os.read(child.pipe, _READ_BYTES)
        child.output += chunk
        if not chunk:
            ended.append(child)
    now = time.monotonic()
    for child in running.values():
        if child.deadline <= now and child not in ended:
            child.output.clear()
            ended.append(child)
    return ended


def _result[Item, Result](child: _Child[Item]) -> Result | None:
    _reap(child)
    result: Result | None = pickle.loads(child.output) if child.output else None
    return result


def _reap[Item](child: _Child[Item]) -> None:
    os.close(child.pipe)
    os.kill(child.pid, signal.SIGKILL)
    os.waitpid(child.pid, 0)
