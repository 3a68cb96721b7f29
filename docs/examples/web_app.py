"""SERVICE=shop UPSTREAM=stock PORT=8000 gunicorn web_app:app -w 3 -k uvicorn_worker.UvicornWorker"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import httpx
from fastapi import FastAPI, Request
from pydantic import BaseModel

from coordd.client import AsyncJobRun, AsyncKvCache, AsyncPeriodicJob, AsyncService, connect_async, nested
from coordd.client.httpx import AsyncTransport

NAME, UPSTREAM, PORT = os.environ["SERVICE"], os.environ["UPSTREAM"], int(os.environ["PORT"])


class Settings(BaseModel):
    greeting: str = "hello"


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, object]]:
    async def report(run: AsyncJobRun) -> None:
        await client.kv_put(f"{NAME}/last-report", run.scheduled_at.isoformat(), fence=run.fence)

    async with (
        connect_async() as client,
        AsyncKvCache(client, f"{NAME}/settings/", parse=nested(Settings.model_validate), wait=20) as settings,
        httpx.AsyncClient(mounts={"all://*.coord": AsyncTransport(client)}) as http,
        AsyncPeriodicJob(client, f"{NAME}/report", 60, report),
        AsyncService(client, NAME, port=PORT, http="/health", wait_for_agent=False),
    ):
        yield {"settings": settings, "http": http}


app = FastAPI(lifespan=lifespan)


@app.get("/")
async def greet(request: Request) -> dict[str, str]:
    return {"service": NAME, "greeting": request.state.settings.value.greeting}


@app.get("/health")
async def health(request: Request) -> str:
    return str(request.state.settings.error or "ok")  # the check passes, and its output shows invalid settings


@app.get("/upstream")
async def call_upstream(request: Request) -> object:
    return (await request.state.http.get(f"http://{UPSTREAM}.service.coord/")).raise_for_status().json()
