"""A FastAPI application whose loaders query PostgreSQL through their request's SQLAlchemy session."""

import asyncio
import gc
import os
import uuid
from collections.abc import AsyncIterator, Awaitable, Iterator
from typing import Annotated

import holdfast
from fastapi import Depends, FastAPI, Response
from sqlalchemy import create_engine, text
from sqlalchemy.exc import DataError
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session

URL = f"postgresql+psycopg://postgres@127.0.0.1:{os.environ['SHOP_POSTGRES_PORT']}/postgres?application_name=orders"
ENDPOINT = f"127.0.0.1:{os.environ['SHOP_GRPC_PORT']}"
QUERY = text("select 1 / :divisor, pg_sleep(:seconds)")
#: Short, so that many requests refresh.
TTL_SECONDS = 0.1

# The garbage collector would return leaked connections, and so hide them.
gc.disable()

app = FastAPI()
client = holdfast.Client(ENDPOINT, timeout=30)
async_client = holdfast.aio.Client(ENDPOINT, timeout=30)
engine = create_engine(URL)
async_engine = create_async_engine(URL)
new_session = async_sessionmaker(async_engine)
scoped_session = async_scoped_session(new_session, scopefunc=asyncio.current_task)


def request_session() -> Iterator[Session]:
    with Session(engine) as session:
        yield session


async def async_request_session() -> AsyncIterator[AsyncSession]:
    async with new_session() as session:
        yield session


async def query(session: AsyncSession | async_scoped_session[AsyncSession], divisor: int, seconds: float) -> str:
    await session.execute(QUERY, {"divisor": divisor, "seconds": seconds})
    return uuid.uuid4().hex


async def respond(call: Awaitable[bytes | None], deadline: float) -> Response:
    """Cancels the request's own task at its deadline."""
    try:
        async with asyncio.timeout(deadline):
            return Response(await call)
    except TimeoutError:
        return Response(status_code=504)
    except (DataError, holdfast.Failing):
        return Response(status_code=502)


@app.get("/threads/{key}")
def in_thread(
    key: str, divisor: int, seconds: float, session: Annotated[Session, Depends(request_session)]
) -> Response:
    def load() -> str:
        session.execute(QUERY, {"divisor": divisor, "seconds": seconds})
        return uuid.uuid4().hex

    try:
        return Response(client.get_or_load(key, load, ttl=TTL_SECONDS, foreground=True))
    except (DataError, holdfast.Failing):
        return Response(status_code=502)


@app.get("/dependency/{key}")
async def with_dependency(
    key: str,
    divisor: int,
    seconds: float,
    deadline: float,
    session: Annotated[AsyncSession, Depends(async_request_session)],
) -> Response:
    call = async_client.get_or_load(key, lambda: query(session, divisor, seconds), ttl=TTL_SECONDS, foreground=True)
    return await respond(call, deadline)


@app.get("/scoped/{key}")
async def with_scoped_session(key: str, divisor: int, seconds: float, deadline: float) -> Response:
    call = async_client.get_or_load(
        key, lambda: query(scoped_session, divisor, seconds), ttl=TTL_SECONDS, foreground=True
    )
    try:
        return await respond(call, deadline)
    finally:
        await scoped_session.remove()


@app.get("/default/{key}")
async def with_default_options(key: str, divisor: int, seconds: float, deadline: float) -> Response:
    """A miss runs in its request's task even without `foreground`."""
    try:
        return await respond(async_client.get_or_load(key, lambda: query(scoped_session, divisor, seconds)), deadline)
    finally:
        await scoped_session.remove()


@app.get("/checked-out")
async def checked_out() -> int:
    return engine.pool.checkedout() + async_engine.pool.checkedout()
