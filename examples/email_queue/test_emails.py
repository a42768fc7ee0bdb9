import time
from concurrent.futures import ThreadPoolExecutor

import emails

from flyq import sync


def sign_up_and_work(broker, deliver, *addresses, delay_ms=1):
    with ThreadPoolExecutor() as pool, sync.connect(broker.bootstrap_servers) as client:
        emails.create_topics(client, delay_ms)
        emails.sign_up(client, *addresses)
        worker = pool.submit(emails.work, client, deliver)
        broker.wait_for_group(emails.GROUP, emails.EMAILS, emails.REMINDERS)
    worker.result()


def test_the_reminder_is_delayed(flyq_broker):
    start, sent = time.time(), {}
    sign_up_and_work(
        flyq_broker, lambda email: sent.update({email.subject: time.time()}), "a@example.com", delay_ms=1000
    )
    assert sent.keys() == {"Welcome", "How is it going?"}
    assert sent["How is it going?"] - start >= 1


def test_an_outage_is_retried_and_a_bad_address_is_not(flyq_broker):
    tried, sent = set(), []

    def deliver(email):
        if "@" not in email.to:
            raise ValueError("invalid address")
        if email not in tried:
            tried.add(email)
            raise ConnectionError("the mail server is down")
        sent.append(email.to)

    sign_up_and_work(flyq_broker, deliver, "nobody", "a@example.com")
    assert sent == ["a@example.com"] * 2
    for letter in flyq_broker.read_records(emails.DEAD_LETTERS, 2):
        headers = dict(letter.headers)
        assert (headers["flyq-attempts"], headers["flyq-error"]) == (b"1", b"ValueError: invalid address")
