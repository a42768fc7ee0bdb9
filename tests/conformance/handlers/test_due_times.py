"""Every way to work on a queue respects due times, and none loses a waiting job to retention."""

import asyncio
import time

import pytest
from sqlalchemy.orm import Session

import flyq
from flyq.outbox import publish_pending
from flyq.outbox.sqlalchemy import SqlAlchemyStore, publish
from tests.conformance.handlers.paths import PATHS
from tests.support.applications.outbox import open_outbox
from tests.support.timeouts import HANG_SECONDS

pytestmark = pytest.mark.slow

DAY = 86_400


def due_ms(headers):
    return int(dict(headers)["flyq-not-before"])


@pytest.mark.extended_except("sync-", "asyncio-", "command-")
@pytest.mark.parametrize("path", [path for path in PATHS if path.source == "queue"], ids=str)
def test_a_handler_gets_a_job_when_it_is_due(start, broker, path):
    run = start(path)
    run.send("first")
    run.until(run.finished)
    nearly_expired = int((time.time() - 7 * DAY + 600) * 1000)
    with run.client.producer() as producer:
        producer.send(run.topic, run.value("tomorrow"), headers=run.client.not_before(run.topic, DAY))
        producer.send(run.topic, run.value("soon"), headers=(soon := flyq.not_before(0.4)))
        expiring = {"key": b"expiring", "headers": flyq.not_before(DAY), "timestamp": nearly_expired}
        producer.send(run.topic, run.value("expiring"), **expiring)
        producer.send(run.topic, run.value("retry_tomorrow"), timestamp=nearly_expired)
    run.until(lambda: "soon" in run.outputs() and run.letters())
    run.until(lambda: f"delay_shortened: {run.topic}-0 offset 4 cannot" in run.log())
    outputs = [record for record in broker.read_records(run.output_topic) if b"soon" in record.value]
    assert min(output.timestamp for output in outputs) >= due_ms(soon)
    assert [attempt for attempt, _ in run.calls("soon")] == [1]
    assert run.calls("tomorrow") == run.calls("expiring") == []
    assert len(run.letters()) == 1 and f"{run.topic}-0 offset 3 cannot wait" in run.log()


async def test_an_async_loop(broker):
    broker.create_topic("loop")
    async with (
        asyncio.timeout(HANG_SECONDS),
        flyq.connect(broker.bootstrap_servers) as client,
        client.producer() as producer,
        client.worker("loop", group_id="loop") as worker,
    ):
        await producer.send_many("loop", [(None, b"tomorrow", flyq.not_before(DAY))] * 500)
        await producer.send("loop", b"soon", headers=await client.not_before("loop", 0.5))
        job = await anext(aiter(worker))
        assert (job.record.value, job.attempt) == (b"soon", 1) and time.time() * 1000 >= due_ms(job.record.headers)
        with pytest.raises(flyq.errors.UsageError, match=r"offset 500 cannot wait 8 d 0 h.*retention\.ms"):
            await job.release(delay=8 * DAY)
        await job.release(delay=7 * DAY)
        assert client.events.counts["delay_shortened"] == 1


def test_a_blocking_loop_and_the_outbox(broker, tmp_path):
    broker.create_topic("outbox")
    engine = open_outbox(f"sqlite:///{tmp_path}/db")
    with Session(engine) as session, session.begin():
        publish(session, "outbox", "next month", headers=flyq.not_before(30 * DAY))
        publish(session, "outbox", "soon", headers=flyq.not_before(0.5))
    with flyq.sync.connect(broker.bootstrap_servers) as client, client.worker("outbox", group_id="outbox") as worker:
        publish_pending(client, SqlAlchemyStore(engine))
        with flyq.sync.timeout(HANG_SECONDS):
            job = next(iter(worker))
        assert (job.record.value, job.attempt) == (b"soon", 1) and time.time() * 1000 >= due_ms(job.record.headers)
        worker.close()  # the event comes from another thread, and may follow the job
        assert client.events.counts["delay_shortened"] == 1


def test_a_loop_gets_an_error_instead_of_an_early_job(broker):
    broker.create_topic("early")
    with flyq.sync.connect(broker.bootstrap_servers) as client, client.producer() as producer:
        producer.send_and_wait("early", b"v", headers=flyq.not_before(DAY), timestamp=int(time.time() - 7 * DAY) * 1000)
        with client.worker("early", group_id="early") as worker, flyq.sync.timeout(HANG_SECONDS):
            job = next(iter(worker))
            with pytest.raises(flyq.errors.InvalidRecord, match=r"offset 0 cannot wait.*retention\.ms"):
                _ = job.record
            job.reject()


def test_a_client_refuses_a_delay_beyond_retention(broker):
    broker.create_topic("refusing")
    with flyq.sync.connect(broker.bootstrap_servers) as client:
        with pytest.raises(flyq.errors.UsageError, match=r"retention\.ms allows only 6 d 23 h"):
            client.not_before("refusing", 7 * DAY)
        with pytest.raises(flyq.errors.UnknownTopic):
            client.not_before("missing", 1)
        client.admin.alter_topics({"refusing": {"set": {"retention.ms": -1}}})
        assert client.not_before("refusing", 400 * DAY)
