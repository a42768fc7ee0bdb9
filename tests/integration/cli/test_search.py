"""`flyq consume` and the HTTP API find the same records in the same order."""

import asyncio

import pytest

from tests.support import searches
from tests.support.searches import TOPIC

pytestmark = pytest.mark.slow

IDS = ("-f", "%p:%o\\n")


@pytest.fixture(scope="module")
def stored(address):
    return asyncio.run(searches.fill(address))


def options_of(search):
    given = dict(search.parameters)
    options = {"--partitions": given.pop("partition", None), "--offset": given.pop("from", None)}
    if search.route == "lookup":
        field, star = given["field"].replace(":", "."), "*" * ("prefix" in given)
        options |= {"--order": "newest", "--where": f"{field}={given['value']}{star}"}
        options["--where-hex"] = f"{field}={given['value_hex']}{star}" if "value_hex" in given else None
    else:
        options["--order"] = "newest" if given.pop("backwards", None) else "oldest"
        if "header_hex" in given:
            given["header_hex"] = f"id={given['header_hex']}"
        options |= {f"--{name.replace('_', '-')}": value for name, value in given.items()}
    return ["--unescape", *(f"{name}={value}" for name, value in options.items() if value is not None)]


@pytest.mark.extended
def test_generated_searches(flyq, address, stored):
    for number, search in enumerate(searches.searches(stored, 10)):
        assert asyncio.run(searches.over_http(address, search, (7, 500)[number % 2])) == search.expected, search[:3]
        done = flyq("consume", TOPIC, *options_of(search), *IDS)
        assert (done.out.decode().split(), done.err) == (search.expected, ""), search[:3]


def test_a_lookup_from_the_oldest(flyq, address, stored):
    parameters = {"field": "key", "value": '{"id":7}', "order": "oldest"}
    found = asyncio.run(searches.over_http(address, searches.Search({}, "lookup", parameters, []), 5))
    assert flyq("consume", TOPIC, "--where", 'key={"id":7}', *IDS).out.decode().split() == found
    assert flyq("consume", TOPIC, "--key", '{"id":7}', "--order", "oldest", *IDS).out.decode().split() == found
    assert len(found) == sum(bool(it.names & {"avro-1", "avro-2"}) for records in stored for it in records)


def test_tail_has_the_same_filters(flyq, stored):
    found = flyq("tail", TOPIC, "-n", 1000, "--key-hex", "beef0001", "--field", "price=19.99").out.splitlines()
    wanted = [it for records in stored for it in records if "binary" in it.names and it.names & {"v-json", "v-avro"}]
    assert len(found) == len(wanted) > 0


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (("--key-hex", "b"), "--key-hex takes pairs of hexadecimal digits"),
        (("--header-hex", "beef"), "--header-hex takes NAME=HEX"),
        (("--field", "price"), "PATH=VALUE"),
        (("--where", "key=a", "--where-hex", "header.id=be"), "must name the same field"),
        (("--order", "newest", "-o", "5"), "nor --order newest with -o"),
        (("--order", "oldest", "-g", "g"), "cannot be combined with -g"),
    ],
)
def test_mistakes(flyq, options, message):
    done = flyq("consume", TOPIC, *options)
    assert done.code == 2 and message in done.err
