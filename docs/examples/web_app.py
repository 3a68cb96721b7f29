"""SERVICE=shop UPSTREAM=stock PORT=8000 gunicorn web_app:app -w 3 -k uvicorn_worker.UvicornWorker"""

import asyncio
import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import httpx
from fastapi import FastAPI, Request
from pydantic import BaseModel

from coordd.client import AsyncKvCache, AsyncLock, AsyncService, connect_async, run_every
from coordd.client.httpx import AsyncTransport

NAME, UPSTREAM, PORT = os.environ["SERVICE"], os.environ["UPSTREAM"], int(os.environ["PORT"])


class Settings(BaseModel):
    greeting: str = "hello"


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, object]]:
    async def report(lock: AsyncLock) -> None:
        await client.kv_put(f"{NAME}/last-report", time.ctime(), fence=lock.fence)

    async with (
        connect_async() as client,
        AsyncKvCache(client, f"{NAME}/settings/", parse=Settings.model_validate) as settings,
        httpx.AsyncClient(transport=AsyncTransport(client)) as http,
        AsyncService(client, NAME, port=PORT, http="/", wait_for_agent=False),
    ):
        job = asyncio.create_task(run_every(client, f"{NAME}/report", 60, report))
        yield {"settings": settings, "http": http}
        job.cancel()
        await asyncio.wait([job])


app = FastAPI(lifespan=lifespan)


@app.get("/")
async def greet(request: Request) -> dict[str, str]:
    return {"service": NAME, "greeting": request.state.settings.value.greeting}


@app.get("/upstream")
async def call_upstream(request: Request) -> object:
    return (await request.state.http.get(f"http://{UPSTREAM}.service.coord/")).raise_for_status().json()
