"""Registration by container labels, against real Docker and Podman.

`scenario.py` is a table of ordinary container life. `python -m tests.compat.engines` runs it on each
engine, and connects to every address that DNS returns. With `--record` it saves the engine's replies
(`recording.py`), which the gate's tests replay (`replay.py`). `guide.py` runs the recipe that lets
containers reach the host's agent.
"""
