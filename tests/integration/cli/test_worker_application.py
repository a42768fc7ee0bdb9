"""`flyq worker` and its application leave each other alone, also in an outage."""

import multiprocessing
import urllib.request

import pytest

import flyq
from flyq.host.ports import free_ports
from flyq.program.runtime import make_target
from tests.support.commands import START_SECONDS, environment, read_line, start
from tests.support.waiting import block_until

pytestmark = pytest.mark.slow

APP = """
import contextlib, logging.config, multiprocessing, os, sys, time

def say(*words):
    os.write(1, (" ".join(map(str, words)) + "\\n").encode())

def connect():
    if os.path.exists("down"):
        say("down")
        raise ConnectionError("no database")

@contextlib.contextmanager
def connected():
    connect()
    yield

@contextlib.contextmanager
def with_logging():
    console = {"console": {"class": "logging.StreamHandler"}}
    logging.config.dictConfig({"version": 1, "handlers": console, "root": {"handlers": ["console"]}})
    yield

def save(record):
    connect()
    say("saved", record.topic, record.offset)

def fail(record):
    raise KeyError("invalid")

def describe(record):
    say(multiprocessing.get_start_method(), multiprocessing.parent_process(), sys.argv[1], input())

def save_slowly(records):
    say(len(records))
    time.sleep(3 if len(records) > 1 else 0)
"""
TOPIC, QUEUE = "--topic=in", "--queue=in --dead-letter-topic=dead"
OUTAGE = "--outage-on=ConnectionError --backoff=10ms..100ms"


@pytest.fixture
def worker(flyq_broker, tmp_path):
    def command(arguments):
        env = environment(FLYQ_BOOTSTRAP_SERVERS=flyq_broker.bootstrap_servers)
        processes.append(start("worker", "-gg", *arguments.split(), env=env, cwd=tmp_path))
        return processes[-1]

    (tmp_path / "app.py").write_text(APP)
    for topic in ("in", "dead"):
        flyq_broker.create_topic(topic, 1)
    flyq_broker.send("in", b"")
    processes = []
    yield command
    for process in processes:
        with process:
            process.kill()


def line(process):
    return read_line(process.stdout).decode().strip()


def after_outage(process):
    while (text := line(process)) == "down":
        pass
    return text


def wait_for_log(process, text):
    while text not in (logged := read_line(process.stderr)):
        assert logged


@pytest.mark.parametrize("options", [TOPIC, f"{QUEUE} --isolate --concurrency=1", f"{QUEUE} --processes=2"])
def test_a_lifespan_waits_for_an_outage(worker, tmp_path, options):
    (tmp_path / "down").touch()
    process = worker(f"app:save --lifespan=app:connected {OUTAGE} {options}")
    assert [line(process) for _ in range(8)] == ["down"] * 8
    (tmp_path / "down").unlink()
    assert after_outage(process) == "saved in 0"


def test_a_lifespan_waits_only_for_max_outage(worker, tmp_path):
    (tmp_path / "down").touch()
    process = worker(f"app:save --lifespan=app:connected {OUTAGE} --max-outage=300ms {TOPIC}")
    _, err = process.communicate(timeout=START_SECONDS)
    assert process.returncode == 1 and b"failed at start-up: ConnectionError: no database" in err


@pytest.mark.parametrize("source", [TOPIC, QUEUE])
def test_a_metric_counts_the_records_that_wait(worker, tmp_path, source):
    def reports(count):
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as response:
            return f'flyq_worker_records_in_outage{{group="g",process="0"}} {count}' in response.read().decode()

    [port] = free_ports(1)
    (tmp_path / "down").touch()
    process = worker(f"app:save --outage-on=ConnectionError --backoff=1s..1s --listen=127.0.0.1:{port} {source}")
    block_until(lambda: line(process) and reports(1))
    (tmp_path / "down").unlink()
    assert after_outage(process) == "saved in 0"
    block_until(lambda: reports(0))


def test_a_slow_list_is_split_at_once(worker, flyq_broker):
    flyq_broker.send("in", b"")
    process = worker(f"app:save_slowly {TOPIC} --batch-size=2 --batch-wait=1m --handler-timeout=1s --isolate")
    assert [line(process) for _ in range(3)] == ["2", "1", "1"]


@pytest.mark.parametrize("options", ["", "--reload"])
def test_the_application_sees_no_supervisor(worker, options):
    process = worker(f"app:describe {TOPIC} {options}")
    process.stdin.write(b"typed\n")
    process.stdin.flush()
    assert line(process) == f"{multiprocessing.get_all_start_methods()[0]} None worker typed"


def test_a_lifespan_that_configures_logging_does_not_silence_the_worker(worker):
    wait_for_log(worker(f"app:fail --lifespan=app:with_logging {QUEUE} --attempts=1"), b"dead_letter")


def test_relative_files_survive_a_change_of_directory(tmp_path, monkeypatch):
    (tmp_path / "client.toml").write_text('[client]\nauthority = "ca.pem"\ntoken_file = "token"\n')
    monkeypatch.chdir(tmp_path)
    settings = make_target("client.toml", None, None).settings
    assert (settings.authority, settings.token_file) == (str(tmp_path / "ca.pem"), str(tmp_path / "token"))


def test_a_queue_waits_for_missing_and_deleted_topics(worker, flyq_broker):
    process = worker(f"app:save {QUEUE} --queue=later --wait-for-topics")
    assert line(process) == "saved in 0"
    for offset in (1, 2):
        wait_for_log(process, b"topic 'later' does not exist")
        flyq_broker.send("in", b"")
        assert line(process) == f"saved in {offset}"
        flyq_broker.create_topic("later", 1)
        with flyq.sync.connect(flyq_broker.bootstrap_servers) as client:
            with client.producer() as producer:
                producer.send("later", b"")
            assert line(process) == "saved later 0"
            client.admin.delete_topics(["later"])
