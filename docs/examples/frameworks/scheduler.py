"""A FastAPI application in which exactly one worker runs the scheduler.

    uvicorn scheduler:app --workers 4

The other workers serve requests too, and one of them takes over when it stops.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

from fastapi import FastAPI

from raftkit_core.errors import RaftError
from raftkit_http import Client


async def schedule(client: Client) -> None:
    while True:
        try:
            async with client.elect("scheduler"):
                print("this worker schedules")
                await asyncio.sleep(3600)
        except RaftError as error:  # lost, or no node responds
            print(error)
            await asyncio.sleep(1)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncGenerator[None]:
    async with Client(["http://127.0.0.1:7401"]) as client:
        scheduling = asyncio.create_task(schedule(client))
        yield
        scheduling.cancel()
        await asyncio.wait([scheduling])


app = FastAPI(lifespan=lifespan)
