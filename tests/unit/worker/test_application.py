"""Which handlers and options `flyq worker` accepts."""

from types import SimpleNamespace

import pytest

from flyq.errors import UsageError
from flyq.worker.application import _check_handler, _refuse_producer_options


def check(handler, lifespan=None):
    return _check_handler(SimpleNamespace(handler="app:handle", lifespan=lifespan), handler)


def generator(record):
    yield


async def async_generator(record):
    yield


@pytest.mark.parametrize(
    ("handler", "lifespan", "takes_producer", "takes_state"),
    [
        (lambda record: None, None, False, False),
        (lambda record: None, "app:lifespan", False, False),
        (lambda record, producer: None, None, True, False),
        (lambda record, producer=None: None, None, False, False),
        (lambda record, state=None: None, None, False, False),
        (lambda record, producer, state: None, "app:lifespan", True, True),
    ],
)
def test_the_parameters_decide_what_a_handler_gets(handler, lifespan, takes_producer, takes_state):
    assert check(handler, lifespan) == (takes_producer, takes_state)


@pytest.mark.parametrize(
    ("handler", "message"),
    [(5, "not a function"), (dict, "not a function"), (generator, "`yield`"), (async_generator, "`yield`")],
)
def test_a_handler_that_would_not_run_is_refused(handler, message):
    with pytest.raises(UsageError, match=message):
        check(handler)


@pytest.mark.parametrize(
    ("handler", "lifespan", "is_advised"),
    [
        (lambda record, state: None, None, True),
        (lambda record, other: None, None, False),
        (lambda state: None, "app:lifespan", False),
    ],
)
def test_a_lifespan_is_advised_only_if_it_would_supply_the_missing_argument(handler, lifespan, is_advised):
    with pytest.raises(UsageError, match="must take one record") as raised:
        check(handler, lifespan)
    assert ("--lifespan" in raised.value.message) == is_advised


@pytest.mark.parametrize(
    ("given", "option"),
    [
        ({"transactional_id": "id"}, "--transactional-id"),
        ({"output_key_codec": "json"}, "--output-key-codec"),
        ({"output_value_codec": "json"}, "--output-value-codec"),
    ],
)
def test_an_option_for_output_needs_a_handler_with_a_producer(given, option):
    defaults = {"transactional_id": None, "output_key_codec": None, "output_value_codec": None}
    _refuse_producer_options(SimpleNamespace(**defaults))
    with pytest.raises(UsageError, match=f"{option} needs"):
        _refuse_producer_options(SimpleNamespace(**defaults | given))
