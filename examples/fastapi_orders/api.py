"""Saves an order and its record in one database transaction: `uvicorn api:app`. It never connects to a broker."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, HTTPException
from orders import TOPIC, VALUE, Order
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from flyq.outbox.sqlalchemy import add_tables, apublish


class Base(DeclarativeBase):
    pass


class SavedOrder(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    customer: Mapped[str]
    cents: Mapped[int]


add_tables(Base.metadata)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    app.state.engine = engine = create_async_engine(os.environ["DATABASE_URL"])
    async with engine.begin() as connection:
        await connection.run_sync(Base.metadata.create_all)  # a real service would use Alembic
    yield
    await engine.dispose()


app = FastAPI(lifespan=lifespan)


@app.post("/orders", status_code=202)
async def place_order(order: Order) -> dict[str, int]:
    try:
        async with AsyncSession(app.state.engine) as session, session.begin():
            session.add(SavedOrder(**order.model_dump()))
            # The key keeps each customer's orders in sequence.
            await apublish(session, TOPIC, order, key=order.customer, value_serializer=VALUE)
    except IntegrityError:
        raise HTTPException(409, f"order {order.id} exists") from None
    return {"id": order.id}
