"""Forks a client once for each action of a child, and prints the outcomes for `test_forks_and_close.py`."""

import asyncio
import gc
import inspect
import os
import signal
import sys
from contextlib import nullcontext
from typing import Any
from unittest import mock
from uuid import uuid4

import coordd.client
from coordd.client import KvGet, request_types
from coordd.client.connections import forks
from coordd.errors import TransportError


async def result(value: Any) -> Any:
    return await value if inspect.isawaitable(value) else value


class Program:
    def __init__(self, kind: str, address: str, timeout: int) -> None:
        self.timeout, self.is_async = timeout, "Async" in kind
        self.client = getattr(coordd.client, kind)(
            **{"address" if "Http" in kind else "agent": address}, timeout=timeout
        )

    async def request(self) -> None:
        key = str(uuid4())
        await result(self.client.kv_put(key, "value"))
        assert await result(self.client.kv_get(key)), "the write was taken for a duplicate"
        if not self.is_async:
            self.client.start(request_types.read(KvGet(key))).result()

    async def lock(self) -> None:
        lock = self.client.lock(str(uuid4()), ttl=3600)
        await result(lock.acquire())
        await result(lock.release())
        assert self.client.renewer.is_idle, "the child renews its parent's lock"

    async def close(self) -> None:
        self.client.close()

    async def leave_block(self) -> None:
        await result((self.client.__aexit__ if self.is_async else self.client.__exit__)(None, None, None))

    async def drop(self) -> None:
        del self.client
        gc.collect()

    def fork(self, action: str, *, runs_hooks: bool) -> None:
        # A real fork from C could copy the GIL while another thread waits for it.
        with nullcontext() if runs_hooks else mock.patch.object(forks, "_clients", ()):
            child = os.fork()
        if child:
            assert os.waitpid(child, 0)[1] == 0, f"{action} has failed or hung"
            return
        signal.alarm(self.timeout)
        try:
            asyncio.run(getattr(self, action)())
        except TransportError as error:
            print("refused" if "fork" in str(error) or "event loop" in str(error) else error, flush=True)
        else:
            print("works", flush=True)
        os._exit(0)

    def run(self, state: str, actions: list[str], *, runs_hooks: bool) -> None:
        run = asyncio.new_event_loop().run_until_complete if state == "open loop" else asyncio.run
        lock = self.client.lock(name := str(uuid4()), ttl=3600)
        if state == "holds a lock":
            run(result(lock.acquire()))
        for action in actions:
            if state != "unused":
                run(self.request())
            self.fork(action, runs_hooks=runs_hooks)
        run(self.request())
        if state == "holds a lock":
            assert run(result(self.client.kv_get(f"{name}/.lock"))).session == lock.session
        self.client.close()


if __name__ == "__main__":
    kind, address, timeout, state, fork, *actions = sys.argv[1:]
    Program(kind, address, int(timeout)).run(state, actions, runs_hooks=fork == "Python")
