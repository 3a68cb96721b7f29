"""A web application that registers itself, calls another service, follows its settings and runs a job.

pip install coordd fastapi gunicorn httpx uvicorn-worker
SERVICE=shop UPSTREAM=stock PORT=8000 gunicorn web_app:app -w 3 -k uvicorn_worker.UvicornWorker
"""

import asyncio
import logging
import os
import random
import signal
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import httpx
from fastapi import FastAPI, HTTPException

from coordd.client import AsyncKvCache, AsyncLock, AsyncService, AsyncServiceCache, connect_async, run_once_async
from coordd.errors import CoorddError, DeniedError

NAME, UPSTREAM, PORT = os.environ["SERVICE"], os.environ["UPSTREAM"], int(os.environ["PORT"])
PERIOD_S = int(os.environ.get("PERIOD_S", "60"))
DRAIN_S = float(os.environ.get("DRAIN_S", "2"))  # longer than callers cache DNS answers

logging.basicConfig(level=logging.WARNING)  # coordd warns of stale caches and failed renewals
client = connect_async()
settings = AsyncKvCache(client, f"{NAME}/settings/")
upstream = AsyncServiceCache(client, UPSTREAM)
http = httpx.AsyncClient(timeout=5)


async def report(lock: AsyncLock) -> None:
    """Do the periodic job. The fence rejects the write if another process has taken over."""
    await client.kv_put(f"{NAME}/last-report", f"{time.ctime()} by {os.getpid()}", fence=lock.fence)


async def report_periodically() -> None:
    """Run the job once in each period, in one process of all hosts."""
    while True:
        await asyncio.sleep(PERIOD_S - time.time() % PERIOD_S)
        period = str(round(time.time() / PERIOD_S))
        try:
            await run_once_async(client, f"{NAME}/report", period, report)
        except Exception:
            logging.exception("the report failed")


async def check_permissions() -> None:
    """Raise DeniedError now, rather than fail in the first job."""
    try:
        async with asyncio.timeout(5), client.lock(f"{NAME}/start"):
            await client.kv_put(f"{NAME}/last-start", time.ctime())
    except DeniedError:
        raise
    except (CoorddError, TimeoutError) as error:  # an outage must not prevent the start
        logging.warning("could not check the job's permissions: %r", error)


async def leave_on_sigterm(registration: AsyncExitStack) -> None:
    """Leave DNS, and only then pass SIGTERM on to uvicorn, which stops accepting requests at once."""
    loop, terminated = asyncio.get_running_loop(), asyncio.Event()
    uvicorn_handler = signal.signal(signal.SIGTERM, lambda *_: loop.call_soon_threadsafe(terminated.set))
    await terminated.wait()
    await registration.aclose()
    await asyncio.sleep(DRAIN_S)
    signal.signal(signal.SIGTERM, uvicorn_handler)
    signal.raise_signal(signal.SIGTERM)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    # The caches wait for their first result, even for an agent that is down, and raise DeniedError
    # without permission. The workers share one instance, which stays until the last of them leaves.
    async with client, http, settings, upstream, AsyncExitStack() as registration:
        await check_permissions()
        await registration.enter_async_context(AsyncService(client, NAME, port=PORT, wait_for_agent=False))
        tasks = [asyncio.create_task(report_periodically()), asyncio.create_task(leave_on_sigterm(registration))]
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)


app = FastAPI(lifespan=lifespan)


@app.get("/")
async def greet() -> dict[str, str]:
    return {"service": NAME, "greeting": settings.values.get("greeting", "hello")}


@app.get("/upstream")
async def call_upstream() -> object:
    """Call the other service by name. Retry, because an instance can fail before its check does."""
    for delay_s in (0, 0.1, 0.5, 1, 2, 4):
        await asyncio.sleep(delay_s)
        if instances := upstream.instances:
            instance = random.choice(instances)
            try:
                response = await http.get(httpx.URL(scheme="http", host=instance.address, port=instance.port))
                return response.raise_for_status().json()
            except httpx.HTTPError as error:
                logging.warning("%s failed: %r", UPSTREAM, error)
    raise HTTPException(503, f"no instance of {UPSTREAM} responds")
