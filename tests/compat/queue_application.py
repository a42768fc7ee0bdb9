"""`tick ADDRESS` runs a worker until a schedule has sent a job. `tasks` prints the messages of a Django task."""

import asyncio
import sys

import flyq
from flyq.tasks.messages import Event, Job


async def tick(address: str) -> None:
    schedules = [flyq.Schedule("tick", "jobs", every=1), flyq.Schedule("leap", "jobs", cron="0 0 29 2 *", zone="UTC")]
    async with flyq.connect(address) as client, client.consumer(auto_offset_reset="earliest") as consumer:
        await consumer.assign([flyq.TopicPartition("jobs", 0)])
        async with client.worker("jobs", group_id="workers", schedules=schedules):
            await consumer.getone()


def tasks() -> None:
    job = Job("id", "shop.tasks.mail", [1], {"to": "Ada"}, "other", "mails", 2.5, 3.5)
    for message in (job, Event("FAILED", 4.5, 7, job, "worker", [8], ("builtins.KeyError", "traceback"))):
        print(message.encode().decode())


if __name__ == "__main__":
    asyncio.run(tick(sys.argv[2])) if sys.argv[1] == "tick" else tasks()
