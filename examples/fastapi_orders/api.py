"""Accepts orders over HTTP: `uvicorn api:app`."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI
from orders import KEY, TOPIC, VALUE, Order, connect, create_topics


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with connect() as client:
        await create_topics(client)
        async with client.producer(key_serializer=KEY, value_serializer=VALUE) as producer:
            app.state.producer = producer
            yield


app = FastAPI(lifespan=lifespan)


@app.post("/orders", status_code=202)
async def place_order(order: Order) -> dict[str, int]:
    # The key keeps each customer's orders in sequence.
    written = await app.state.producer.send_and_wait(TOPIC, order, key=order.customer)
    return {"partition": written.partition, "offset": written.offset}
