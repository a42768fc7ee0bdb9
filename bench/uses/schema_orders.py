"""Nested pydantic models with a union, and generated instances of them."""

from __future__ import annotations

import random
from typing import Literal

from pydantic import BaseModel


class Item(BaseModel):
    sku: str
    quantity: int
    price: float


class Address(BaseModel):
    street: str
    city: str
    postcode: str | None


class Card(BaseModel):
    last_digits: str
    expiry_year: int


class Bank(BaseModel):
    iban: str


class Invoice(BaseModel):
    """It also accepts a card's fields, so the codec must read each value back."""

    iban: str = ""


class TaggedCard(Card):
    kind: Literal["card"] = "card"


class TaggedBank(Bank):
    kind: Literal["bank"] = "bank"


class Order(BaseModel):
    id: int
    customer: str
    coupon: str | None
    address: Address
    items: list[Item]


class UntaggedOrder(Order):
    payment: Card | Bank


class OverlappingOrder(Order):
    payment: Card | Invoice


class TaggedOrder(Order):
    payment: TaggedCard | TaggedBank


def generate(model: type[Order], count: int) -> list[Order]:
    """Return the same orders in every run, with one to five items each."""
    rng = random.Random(0)

    def order(number: int) -> Order:
        card = {"last_digits": f"{rng.randrange(10_000):04}", "expiry_year": rng.randrange(2030, 2040)}
        postcode = rng.choice([None, str(rng.randrange(10_000, 99_999))])
        items = [
            {"sku": f"sku-{rng.randrange(5_000)}", "quantity": rng.randint(1, 9), "price": rng.randrange(9_999) / 100}
            for _ in range(rng.randint(1, 5))
        ]
        return model.model_validate(
            {
                "id": number,
                "customer": f"user-{rng.randrange(10_000)}@example.com",
                "coupon": rng.choice([None, None, rng.randbytes(4).hex()]),
                "address": {"street": rng.randbytes(8).hex(), "city": rng.randbytes(4).hex(), "postcode": postcode},
                "items": items,
                "payment": rng.choice([card, {"iban": f"DE{rng.randrange(10**20):020}"}]),
            }
        )

    return [order(number) for number in range(count)]
