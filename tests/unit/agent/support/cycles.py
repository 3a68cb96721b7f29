"""Detects requests that only the garbage collector can free."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType


@contextmanager
def no_frames_in_cycles() -> Iterator[None]:
    """Fail if the block leaves frames of the agent's code in a reference cycle. Such a frame keeps
    its request in memory until a full collection, which may be minutes away."""
    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        yield
        gc.collect()
        frames = [frame for frame in gc.garbage if type(frame) is FrameType]
        names = [frame.f_code.co_qualname for frame in frames if "coordd_agent" in frame.f_code.co_filename]
        assert not names, names
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
