"""Link reports (B7) and the controller's decisions (B8, B9), in cases that the simulation does not reach."""

from __future__ import annotations

import pytest

from flyq.metadata.commands.commands import CreateTopic, FenceBroker, RegisterBroker, encode_command
from flyq.metadata.machine import MetadataMachine
from flyq.net.peer.round_trips import LinkState
from flyq.replica.core.lease import BrokerHeartbeat
from flyq.replica.liveness.connectivity import Connectivity, LinkReport
from flyq.replica.liveness.controller_links import ControllerSuspicion, SlowBrokerRelief
from flyq.replica.liveness.link_survey import LinkSurvey, LinkView
from flyq.replica.liveness.sessions import Sessions

GOOD, LATE, STALLED, CLOSED = LinkState(0.1, 0.1), LinkState(1.5, 0.1, 1.4, True), LinkState(1.2, 1.2), LinkState()
ISOLATED = Connectivity({2: CLOSED, 3: STALLED}, {2: GOOD, 3: GOOD})


def image(*commands, brokers=3):
    machine = MetadataMachine("c")
    registrations = [RegisterBroker(broker, 1, bytes(8), {}) for broker in range(1, brokers + 1)]
    for index, command in enumerate([*registrations, *commands], 1):
        machine.apply(index, encode_command(command)).reply.unwrap()
    return machine.image


def transfers(suspicion, metadata, links, begin, end, *, succeed=True):
    """Return the time and target of each transfer by broker 1, which is the controller again right afterwards."""
    found = []
    for now in range(begin, end):
        if (target := suspicion.tick(metadata, links, 1, list(links.raft), now)) is not None:
            found.append((now, target))
            suspicion.tick(metadata, links, target if succeed else None, [], now)
    return found


@pytest.mark.parametrize("dead", [CLOSED, STALLED])
def test_dead_brokers_are_never_spared(dead):
    suspicion = ControllerSuspicion(1)
    links = Connectivity({2: dead, 3: dead, 4: CLOSED, 5: GOOD}, {2: dead, 3: dead, 4: GOOD, 5: GOOD})
    assert transfers(suspicion, image(brokers=5), links, 0, 60) == []
    assert not suspicion.spared


def test_transfers_that_do_not_help_become_rare():
    suspicion = ControllerSuspicion(1)
    assert [at for at, _ in transfers(suspicion, image(), ISOLATED, 0, 800)] == [2, 32, 92, 212, 452, 752]
    assert not suspicion.spared


def test_a_controller_that_serves_a_majority_tries_only_once():
    links = Connectivity({2: CLOSED, 3: CLOSED, 4: GOOD, 5: GOOD}, dict.fromkeys((2, 3, 4, 5), GOOD))
    metadata = image(FenceBroker(2, 1), FenceBroker(3, 1), brokers=5)
    assert transfers(ControllerSuspicion(1), metadata, links, 0, 800) == [(2, 4)]


def test_a_failed_transfer_tries_the_next_voter():
    found = transfers(ControllerSuspicion(1), image(FenceBroker(2, 1)), ISOLATED, 0, 5, succeed=False)
    assert found == [(2, 3), (4, 2)]


def test_an_isolated_broker_that_is_elected_again_later_gives_up_the_role_again():
    suspicion = ControllerSuspicion(1)
    assert transfers(suspicion, image(), ISOLATED, 0, 3) == [(2, 2)]
    assert transfers(suspicion, image(), ISOLATED, 15, 17) == [(16, 2)]


@pytest.mark.parametrize(("third", "factor", "moves"), [(GOOD, 3, True), (LATE, 3, False), (GOOD, 1, False)])
def test_leaderships_move_only_if_other_brokers_can_serve_them(third, factor, moves):
    rule, metadata, links = SlowBrokerRelief(), image(CreateTopic("t", 3, factor)), Connectivity({2: LATE, 3: third})
    assert (rule.tick(metadata, links, True, 0) is not None) == (rule.ignored == 2) == moves


def test_a_slow_broker_stays_fenced_until_its_link_is_fast_or_a_partition_needs_it():
    rule, topic, better = SlowBrokerRelief(), CreateTopic("t", 3, 3), LATE._replace(round_trip=0.4)
    steps = [
        (LATE._replace(slow=False), [], None),  # only busy
        (better, [], None),
        (LATE, [], 2),
        (better, [FenceBroker(2, 1)], 2),
        (GOOD, [FenceBroker(2, 1)], None),
        (LATE, [FenceBroker(2, 1)], 2),
        (LATE, [FenceBroker(2, 1), FenceBroker(3, 1)], None),
    ]
    for now, (link, commands, ignored) in enumerate(steps):
        rule.tick(image(topic, *commands), Connectivity({2: link}), True, now)
        assert rule.ignored == ignored, now


def test_a_dead_or_starting_broker_is_no_link_problem():
    report, starting = LinkReport(), Connectivity({2: CLOSED}, {2: GOOD})
    for now in range(64):
        report.update(Connectivity({2: CLOSED}, {2: CLOSED}) if now < 60 else starting, {2} if now < 4 else (), now)
        assert not report.problems
    report.update(starting, (), 65)
    assert list(report.problems) == [("link-down", 2, "peer")]


def both_ports(states):
    return Connectivity(states, states)


def test_prompt_links_cause_no_queries():
    assert LinkSurvey().due_queries(both_ports({2: GOOD, 3: GOOD}), True, 0) == []


@pytest.mark.parametrize(("last_contact", "spared"), [(0.15, set()), (0.7, {2})])
def test_only_later_contact_of_another_broker_spares_a_lost_one(last_contact, spared):
    survey, suspicion, lost = LinkSurvey(), ControllerSuspicion(1), both_ports({2: CLOSED, 3: GOOD})
    survey.update(both_ports({2: GOOD, 3: GOOD}), 0)
    survey.record(3, LinkView(0, {1: 0, 2: 0.8 - last_contact}), 0.8, lost, 1.0)
    suspicion.tick(image(), survey.update(lost, 1.0), 1, [3], 1.0)
    assert set(suspicion.spared) == spared


def test_a_returning_broker_gets_time_to_connect_to_the_controller():
    links = both_ports({2: CLOSED, 3: GOOD})._replace(reached_by={3: {1, 2}})
    assert transfers(ControllerSuspicion(1), image(FenceBroker(2, 1)), links, 0, 9) == [(5, 3)]


@pytest.mark.parametrize(("incoming", "outgoing", "full"), [(0, 0, {2}), (1.9, 0, set()), (0, 1.9, set())])
def test_a_link_is_full_only_if_both_directions_deliver(incoming, outgoing, full):
    survey, measured = LinkSurvey(), Connectivity({2: LinkState(2, incoming)}, {2: GOOD})
    survey.record(2, LinkView(outgoing, {}), 10, measured, 10)
    links = survey.update(measured, 10)
    assert links.full == links.reached().keys() == full


def test_arriving_data_spares_a_broker_until_its_raft_connection_closes():
    peer, raft = {2: LATE, 3: LATE, 4: STALLED, 5: LATE}, {2: STALLED, 3: CLOSED, 4: STALLED, 5: STALLED}
    assert Connectivity(peer, raft, full={2, 3, 4}).delayed_by_load() == {2}


def test_an_overtaken_or_repeated_heartbeat_extends_no_session():
    sessions, metadata, commands = Sessions(1, 0), image(brokers=2), []
    assert sessions.record_heartbeat(2, BrokerHeartbeat(50, 1, 2), 0)
    for tick in range(1, 18):
        assert not sessions.record_heartbeat(2, BrokerHeartbeat(tick, 1, 2), tick / 10)
        assert sessions.record_heartbeat(2, BrokerHeartbeat(50, 1, 2), tick / 10)
        commands += sessions.tick(metadata, tick / 10)
    assert commands == [FenceBroker(2, 1)]
