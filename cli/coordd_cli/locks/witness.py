"""The witness: a process that reports the signals that went to all of coordctl's process group.

    python witness.py NUMBER…

The command shares that group, so such a signal must not be forwarded to it. coordctl can't tell the
difference, and the guard has left the group.

Standard output is the guard's pipe for orders. coordctl writes the number of each signal that it
receives to standard input, as one byte. The witness passes it on after the signals that it has
received itself, so a busy host can't reverse their order.

This file is run as a script with all signals blocked, and imports nothing from the project.
"""

import contextlib
import os
import select
import signal
import sys


def main(numbers: list[int]) -> None:
    own, wakeup = os.pipe2(os.O_NONBLOCK)
    signal.set_wakeup_fd(wakeup, warn_on_full_buffer=False)
    for number in numbers:
        signal.signal(number, lambda number, frame: None)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)
    os.write(1, b"ready\n")
    while True:
        reported = b""
        if 0 in select.select([0, own], [], [])[0] and not (reported := os.read(0, 64)):
            return
        lines = []
        with contextlib.suppress(BlockingIOError):
            lines += [f"group {number}\n" for number in set(os.read(own, 1 << 16))]
        lines += [f"signal {number}\n" for number in reported]
        with contextlib.suppress(BlockingIOError, BrokenPipeError):
            os.write(1, "".join(lines).encode())


if __name__ == "__main__":
    main([int(number) for number in sys.argv[1:]])
