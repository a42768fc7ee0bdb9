"""What a seed draws, and how options override it. No cluster is needed."""

import itertools

import pytest

from flyq.app.config import load_config
from tests.chaos import damage, rounds, scaling, slowed
from tests.chaos.campaign import PRIVILEGED, Plan, phases
from tests.chaos.swarm import NAMES, ON_REQUEST, Choices, draw
from tests.chaos.tuning import SETTINGS, Tuning

SEEDS = range(200)
MODES = ("chaos", "powercut", "corrupt")


def features(mode, seed, *, privileged=True, **choices):
    return {*itertools.chain(*draw(mode, seed, Choices(**choices), privileged=privileged))}


def test_feature_names_are_unique():
    names = [*itertools.chain(*NAMES.values())]
    assert len(names) == len(set(names))


@pytest.mark.parametrize("mode", MODES)
def test_the_seed_determines_the_draw(mode):
    assert features(mode, 7) == features(mode, 7) != features(mode, 8)


def test_every_feature_is_both_drawn_and_omitted():
    draws = [features("chaos", seed) for seed in SEEDS]
    assert set.union(*draws) == {*itertools.chain(*NAMES.values())} - ON_REQUEST
    assert set.intersection(*draws) == {"exact"}


@pytest.mark.parametrize("mode", MODES)
def test_every_pair_of_settings_meets_transactions(mode):
    draws = [features(mode, seed) for seed in SEEDS]
    for pair in itertools.combinations(SETTINGS, 2):
        assert any(drawn >= {*pair, "native-run"} for drawn in draws), pair


@pytest.mark.parametrize("mode", MODES)
def test_every_draw_can_run(mode):
    for drawn in (features(mode, seed) for seed in SEEDS):
        assert drawn & set(rounds.MAIN.get(mode, NAMES["faults"]))
        assert not drawn >= {"narrow-links", "slow-links"}
        assert "mixed" in drawn or drawn.isdisjoint(scaling.FAULTS)
        assert "one-replica" not in drawn or drawn & damage.FAULTS.keys() <= {"damaged-index"}


def test_each_broker_draws_its_own_settings():
    tuning = Tuning({"broker-settings", "flush-policies"})
    first, second, third = (tuning.of_broker(7, broker) for broker in (1, 2, 3))
    assert {it.pop("FLYQ_LOG__FLUSH_POLICY") for it in (first, second, third)} == {"group", "interval", "os"}
    assert first != second != third
    assert not any(features("chaos", seed) >= {"flush-policies", "power-cut-all"} for seed in SEEDS)


def test_a_broker_accepts_the_settings_that_it_draws():
    tuning = Tuning({"broker-settings", "flush-policies"})
    for seed in range(20):
        config, _ = load_config(None, tuning.of_broker(seed, 1), {"broker.data_dir": "data"})
        assert not config.warnings()


def test_an_unprivileged_draw_needs_no_namespace():
    for seed in SEEDS:
        assert features("chaos", seed, privileged=False).isdisjoint({*PRIVILEGED, *slowed.PRIVILEGED, "slow-links"})


def test_an_override_leaves_the_rest_of_the_draw():
    for seed in SEEDS:
        changed = features("chaos", seed, forced=["backlog"], excluded=["pause"])
        assert changed == features("chaos", seed) - {"pause"} | {"backlog"}


def test_a_forced_fault_gets_what_it_needs():
    for seed in SEEDS:
        drawn = features("chaos", seed, forced=["new-disk", "reassign"])
        assert drawn >= {"new-disk", "reassign", "mixed"} and "one-replica" not in drawn


@pytest.mark.parametrize("mode", ["chaos", "powercut"])
def test_tiered_topics_and_store_outages_come_together(mode):
    for name in ON_REQUEST:
        drawn = features(mode, 1, forced=[name])
        assert drawn >= ON_REQUEST and "damaged-segment" not in drawn
    assert features(mode, 1, forced=["tiered"], excluded=["store-outage"]) & ON_REQUEST == {"tiered", "lost-objects"}


def test_a_part_of_the_draw_can_be_replaced():
    only = {"workloads": ["takeover"], "faults": [], "settings": ["backlog"]}
    assert features("chaos", 1, only=only) == {"exact", "takeover", "backlog"}


@pytest.mark.parametrize(
    ("mode", "choices", "message"),
    [
        ("chaos", {"forced": ["pause"], "excluded": ["pause"]}, "ruled out by the options: pause"),
        ("chaos", {"forced": ["one-replica", "new-disk"]}, "ruled out by the options: one-replica"),
        ("chaos", {"forced": ["port-cut"], "privileged": False}, "not available"),
        ("corrupt", {"forced": ["held-dead"]}, "not available"),
        ("powercut", {"excluded": ["power-cut-all"]}, "no fault"),
    ],
)
def test_impossible_options_are_refused(mode, choices, message):
    with pytest.raises(ValueError, match=message):
        features(mode, 1, **choices)


def test_other_faults_precede_the_rounds():
    plan = rounds.plan_rounds("powercut", Plan(1, ["pause", "power-cut-all"]), 5)
    assert (plan.kinds, plan.interludes, plan.steps) == (["power-cut-all"], ["pause"], 5)


def test_the_throughput_check_takes_its_time_from_the_faults():
    loaded, _ = phases(Plan(1, ["pause"], seconds=300, workloads=["exact", "slowed-run-quota"]))
    assert loaded.seconds == 300 - slowed.SECONDS
