"""The ticks of schedules, and their states across outages and deploys."""

import pickle
from datetime import datetime, timedelta
from enum import StrEnum
from zoneinfo import ZoneInfo

import msgspec
import pytest

from flyq import Schedule
from flyq.cli.schedules import describe
from flyq.client.periodic.schedule import by_topic
from flyq.client.periodic.state import State, adopt, after_tick
from flyq.errors import UsageError

TEN = Schedule("s", "t", every=timedelta(seconds=10))


def ms(text):
    return int(datetime.fromisoformat(f"2027-{text}").timestamp()) * 1000


@pytest.mark.parametrize(
    ("cron", "times"),
    [
        ("30 2 * * *", ["03-27T02:30+01", "03-28T03:00+02", "03-29T02:30+02"]),
        ("0,30 2,3 * * *", ["03-28T00:00+01", "03-28T03:00+02", "03-28T03:30+02", "03-29T02:00+02"]),
        ("30 2 * * *", ["10-30T02:30+02", "10-31T02:30+02", "11-01T02:30+01"]),
        ("30 2 * * *", ["10-31T02:10+01", "11-01T02:30+01"]),
        ("30 * * * *", ["10-31T01:30+02", "10-31T02:30+02", "10-31T02:30+01", "10-31T03:30+01"]),
    ],
)
def test_daylight_saving(cron, times):
    schedule = Schedule("s", "t", cron=cron, zone=ZoneInfo("Europe/Berlin"))
    assert [schedule._tick_after(ms(time)) for time in times[:-1]] == [ms(time) for time in times[1:]]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({}, "either every"),
        ({"cron": "* * * * *"}, "with a zone"),
        ({"every": 5, "zone": "UTC"}, "either every"),
        ({"every": 5, "cron": "* * * * *", "zone": "UTC"}, "either every"),
        *(({"every": every}, "every must be") for every in (0, 0.5, -1, float("nan"), 10**9, "500ms", "-5m")),
        ({"every": "often"}, "not a duration"),
        ({"every": "1M"}, "ambiguous"),
        *(({"cron": "* * * * *", "zone": zone}, "unknown time zone") for zone in ("Berlin", "Europe", "/UTC")),
        *(({"cron": cron, "zone": "UTC"}, "five fields") for cron in ("", "@reboot", "0 0 0 * * *")),
        *(({"cron": cron, "zone": "UTC"}, "invalid cron") for cron in ("60 * * * *", "0 0 30 2 *", "0 0 */31 2 1#5")),
        ({"every": 5, "name": ""}, "printable"),
        ({"every": 5, "topic": "a b"}, "topic name"),
        ({"every": 5, "topic": "a" * 240}, "at most"),
        ({"every": 5, "value": {"a": 1}}, "value must be"),
        ({"every": 5, "value": {}}, "value must be"),
        ({"every": 5, "headers": [("a", 1)]}, "header"),
    ],
)
def test_invalid_declarations(arguments, message):
    with pytest.raises(UsageError, match=message):
        Schedule(**{"name": "s", "topic": "t"} | arguments)


@pytest.mark.parametrize("every", ["5m", "300s", "5 minutes", "PT5M"])
def test_an_interval_as_text(every):
    assert Schedule("s", "t", every=every).rule == "every 300s"


@pytest.mark.parametrize(
    ("cron", "times"),
    [
        ("@hourly", ["01-01T01:00", "01-01T02:00"]),
        ("@Daily", ["01-02T00:00", "01-03T00:00"]),
        ("@weekly", ["01-03T00:00", "01-10T00:00"]),
        ("@monthly", ["02-01T00:00", "03-01T00:00"]),
        ("0 0 * * sat-sun", ["01-02T00:00", "01-03T00:00", "01-09T00:00"]),
        ("0 0 * * SUN-SUN", ["01-03T00:00", "01-10T00:00"]),
        ("0 9 */2 * MON", ["01-11T09:00", "01-25T09:00"]),
        ("0 9 1 * MON", ["01-01T09:00", "01-04T09:00", "01-11T09:00"]),
    ],
)
def test_shortcuts_and_weekdays(cron, times):
    schedule, ticks = Schedule("s", "t", cron=cron, zone="UTC"), [ms(f"{time}Z") for time in ("01-01T00:00", *times)]
    assert list(map(schedule._tick_after, ticks[:-1])) == ticks[1:]


@pytest.mark.parametrize(
    ("zone", "day"),
    [
        ("Australia/Lord_Howe", "04-03"),
        ("Australia/Lord_Howe", "10-02"),
        ("America/Havana", "03-14"),
        ("America/Havana", "11-07"),
        ("Europe/Berlin", "10-31"),
    ],
)
@pytest.mark.parametrize(
    ("cron", "minutes", "hours"),
    [("0 * * * *", [0], range(24)), ("*/30 0,2 * * *", [0, 30], [0, 2]), ("30 */2 * * *", [30], range(0, 24, 2))],
)
def test_a_rule_with_a_star_fires_whenever_the_clocks_match(zone, day, cron, minutes, hours):
    schedule, start = Schedule("s", "t", cron=cron, zone=zone), ms(f"{day}T00:00Z")
    times = {
        time: datetime.fromtimestamp(time / 1000, ZoneInfo(zone)) for time in range(start, start + 2 * 10**8, 1_800_000)
    }
    ticks = [time for time, local in times.items() if local.minute in minutes and local.hour in hours]
    for time in list(times)[:48]:
        assert schedule._tick_after(time) == next(tick for tick in ticks if tick > time)


def test_names_are_unique_within_a_topic():
    assert [*by_topic([TEN, Schedule("s", "u", every=1)])] == ["t", "u"]
    with pytest.raises(UsageError, match="two schedules named 's'"):
        by_topic([TEN, Schedule("s", "t", every=1)])


def test_a_schedule_holds_no_class_of_the_application():
    text = StrEnum("Names", {"UTC": "UTC"}).UTC
    schedule = Schedule(text, text, text, cron="* * * * *", zone=text, key=text, headers={text: text})
    assert b"Names" not in pickle.dumps(schedule)


@pytest.mark.parametrize(
    ("stored", "next_ms"),
    [
        (None, 20_000),
        (State(TEN.rule, 10_000), 10_000),
        (State(TEN.rule, 10_000, removed=True), 10_000),
        (State("another", 24_000), 24_000),
        (State("another", 99_000, 1_000), 20_000),
        (State(TEN.rule, 10**9, 20_000), 30_000),
        (State("another", 60_000, 30_000), 40_000),  # the predecessor's clock was ahead
    ],
)
def test_an_election_neither_drops_nor_repeats_a_tick(stored, next_ms):
    states = adopt({"s": TEN}, {"old": State("r", 1)} | ({"s": stored} if stored else {}), 15_000, 25_000)
    assert states == {"old": State("r", 1, removed=True), "s": State(TEN.rule, next_ms, stored and stored.last_ms)}


@pytest.mark.parametrize(("now_ms", "next_ms"), [(10_000, 20_000), (95_000, 100_000), (0, 20_000)])
def test_missed_ticks_become_one(now_ms, next_ms):
    state = after_tick(TEN, State(TEN.rule, 10_000, error="refused"), now_ms)
    assert msgspec.json.encode(state) == b'{"rule":"every 10s","next_ms":%d,"last_ms":10000}' % next_ms


def test_statuses():
    states = State("r", 99_000), State("r", 0), State("r", 0, removed=True), State("r", 10**7, 10**6)
    assert [describe("t", "s", state, 100_000)["status"] for state in states] == ["ok", "late", "removed", "failing"]
