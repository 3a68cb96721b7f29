"""coordctl's entry point. It sets up the process before the slow imports."""

import atexit
import gc

from coordd.processes.process import begin


def main() -> None:
    begin()
    atexit.register(gc.freeze)  # otherwise the interpreter's exit traverses every module several times
    from coordd_cli.program import run

    run()


def __getattr__(name: str) -> object:
    """Keep the released name `app`, which is now in `program.py`."""
    if name != "app":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from coordd_cli.program import app

    return app


if __name__ == "__main__":
    main()
