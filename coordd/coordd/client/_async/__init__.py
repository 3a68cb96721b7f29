"""The methods of `AsyncClient`, and what is built on them, such as locks, queues and elections.

`_sync` has the same for threads, and is generated from this package. So write a call here,
as a coroutine, and run `python build_hook.py`. That removes `async` and `await`, and the
prefix `Async` of names. Only `shell.py` is written by hand in both packages. It has the few
functions that asyncio and threads implement differently, under the same names.
"""
