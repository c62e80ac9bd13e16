"""The HTTP API. It keeps no data, so it may run with any number of workers. It has no login: add your own."""

import asyncio
import logging
import os
import sys
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Annotated

import uvicorn
from fastapi import Depends, FastAPI, Header, Query, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel, Field

from raftkit_core.errors import RaftError
from raftkit_http import Client, status_of

from .office import Booking, NoSuchBooking, Office, Page, Refused
from .tickets import send_tickets

LOCAL_NODES = "http://127.0.0.1:7401,http://127.0.0.1:7402,http://127.0.0.1:7403"

log = logging.getLogger("boxoffice")


class Order(BaseModel):
    seat: str = Field(pattern=r"^[A-Z][1-9][0-9]?$")
    email: str = Field(min_length=3, max_length=254)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncGenerator[None]:
    logging.basicConfig(level=logging.INFO)
    nodes = os.environ.get("BOXOFFICE_NODES", LOCAL_NODES).split(",")
    ca = os.environ.get("BOXOFFICE_CA")
    token_file = os.environ.get("BOXOFFICE_TOKEN_FILE")
    client = Client(nodes, ca=ca, token_file=token_file, timeout=10, retry_writes=True)
    async with client, asyncio.TaskGroup() as tasks:
        app.state.office = Office(client)
        worker = tasks.create_task(send_tickets(app.state.office))
        yield
        worker.cancel()


async def office_of(request: Request) -> Office:
    office: Office = request.app.state.office
    return office


TheOffice = Annotated[Office, Depends(office_of)]
app = FastAPI(title="Box office", lifespan=lifespan)


@app.post("/bookings")
async def hold(office: TheOffice, order: Order, idempotency_key: Annotated[str, Header(max_length=100)]) -> Booking:
    return await office.hold(idempotency_key, order.seat, order.email)


@app.post("/bookings/{id}/payment")
async def pay(office: TheOffice, id: int) -> Booking:
    return await office.pay(id)


@app.get("/bookings")
async def page(office: TheOffice, after: str | None = None, limit: Annotated[int, Query(ge=1, le=100)] = 20) -> Page:
    return await office.page(after, limit)


@app.get("/customers/{email}/bookings")
async def bookings_of(office: TheOffice, email: str) -> list[Booking]:
    return await office.bookings_of(email)


@app.exception_handler(Refused)
@app.exception_handler(RaftError)
async def refused(request: Request, error: Exception) -> JSONResponse:
    if (status := status_of(error)) >= 500:  # an outage or a bug, whose text may quote stored data
        log.error("a request has failed", exc_info=error)
        return JSONResponse({"detail": "server error"}, status)
    return JSONResponse({"detail": str(error)}, 404 if isinstance(error, NoSuchBooking) else status)


def main() -> None:
    """The command ``boxoffice-web``. It takes uvicorn's options, such as ``--port`` and ``--workers``."""
    uvicorn.main(["boxoffice.web:app", *sys.argv[1:]])
