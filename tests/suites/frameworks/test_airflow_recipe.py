"""The recipe for Airflow's Kafka operator, on Apache Kafka and without a scheduler."""

import subprocess

import pytest

from tests.suites.chaos.harness import Damage
from tests.suites.frameworks.kafka_run import PARTITIONS, SESSION, KafkaRun
from tests.suites.frameworks.proof import ENVIRONMENTS, ROUND, TIMEOUT, edited, recipe

pytestmark = [pytest.mark.framework, pytest.mark.apache_kafka]

PROGRAM = recipe("airflow_shop.py")
# One run of the task follows another. After a failed one, a new process is the retry.
SCHEDULE = """
if __name__ == "__main__":
    while True:
        dag.get_task("place").prepare_for_execution().execute({})
"""


@pytest.fixture(autouse=True)
def airflow_home(tmp_path, monkeypatch):
    monkeypatch.setenv("AIRFLOW_HOME", str(tmp_path / "airflow"))
    monkeypatch.setenv("AIRFLOW__CORE__LOAD_EXAMPLES", "false")
    for exporter in ("METRICS__OTEL_ON", "METRICS__STATSD_ON", "TRACES__OTEL_ON"):
        monkeypatch.setenv(f"AIRFLOW__{exporter}", "false")


class AirflowRun(KafkaRun):
    environment = "airflow"
    poll_timeout = 2  # seconds, after which an idle run ends
    settings = SESSION

    def adapt(self, program, member):
        replacements = {
            "localhost:9092": self.kafka.address,
            '"group.id": "shop"': f'"group.id": {self.name!r}, **{self.settings}',
            'topics=["orders"]': f"topics=[{self.name!r}]",
            "poll_timeout=60": f"poll_timeout={self.poll_timeout}",
        }
        return edited(program, replacements) + SCHEDULE

    def join_after_a_commit(self):
        """Also remove the newcomer afterwards.

        Each of its runs would start a rebalance, after which the other task reads its uncommitted
        messages again. That task might then never find the topic idle, and so never commit.
        """
        super().join_after_a_commit()
        *_, newcomer = self.fleet.members
        self.kill(newcomer)


def test_airflow_applies_each_message_once(site, kafka):
    with AirflowRun(PROGRAM, site, kafka) as run:
        assert not run.meet_all_faults()


def test_airflow_stops_at_a_damaged_batch(site, own_kafka):
    with AirflowRun(PROGRAM, site, own_kafka) as run:
        assert run.meet_a_damaged_batch() <= {"before"}


def test_automatic_commits_lose_the_messages_of_a_failed_call(site, kafka):
    with AirflowRun(edited(PROGRAM, {'"enable.auto.commit": False,': ""}), site, kafka) as run:
        run.begin_with_an_outage()
        assert run.finish().missing


class EndlessAirflowRun(AirflowRun):
    """Its task never finds the topic idle, and so never commits. Each round is one batch."""

    poll_timeout = 10 * TIMEOUT
    settings = SESSION | {"debug": "fetch"}

    def adapt(self, program, member):
        program = edited(program, {"max_batch_size=500": f"max_batch_size={ROUND}"})
        return super().adapt(program, member)

    def wait_until_fetching(self):
        """Wait until the newest consumer has chosen where it starts in each partition."""

        def is_fetching():
            (member,) = self.fleet.members
            lines = [f"Fetch topic {self.name} [{each}] at offset" for each in range(PARTITIONS)]
            return all(line in self.log(member) for line in lines)

        self.wait_for("a fetch from each partition", is_fetching)


@pytest.mark.parametrize(
    ("program", "damage"),
    [
        pytest.param(PROGRAM, Damage(), id="recipe"),
        # That release's page named the other settings, but not this one.
        pytest.param(
            edited(PROGRAM, {'"auto.offset.reset": "earliest",': ""}),
            Damage(missing=ROUND),
            id="recipe of 0.14",
        ),
    ],
)
def test_retry_after_the_second_batch_of_a_new_group_has_failed(program, damage, site, kafka):
    with EndlessAirflowRun(program, site, kafka) as run:
        with run.short_budget():
            run.fleet.start()
        run.wait_until_fetching()
        run.produce()
        run.wait_until_stored()
        with run.outage():
            run.produce()
            run.wait_until_a_call_raises()
        run.wait_for("the retry", lambda: run.exits)
        run.wait_until_fetching()
        assert run.unacknowledged() == run.produced

        run.produce()
        last_round = {str(number) for number in range(run.produced - ROUND, run.produced)}
        run.wait_for("the last round", lambda: last_round <= run.stored().keys())
        assert run.damage() == damage


def test_airflow_loads_the_dag_and_runs_its_task(site, kafka, monkeypatch):
    """The other tests call the operator themselves. This one leaves that to Airflow."""

    def airflow(*arguments):
        command = [ENVIRONMENTS / "airflow/bin/airflow", *arguments]
        process = subprocess.run(
            command, capture_output=True, text=True, check=False, timeout=TIMEOUT
        )
        assert not process.returncode, process.stdout + process.stderr

    # The task ends after one full batch, however long it takes to join its group.
    program = edited(PROGRAM, {"max_messages=50_000": f"max_messages={ROUND}"})
    with EndlessAirflowRun(program, site, kafka) as run:
        monkeypatch.setenv("AIRFLOW__CORE__DAGS_FOLDER", str(run.write_program("dags").parent))
        run.produce()
        airflow("db", "migrate")
        airflow("dags", "test", "orders")
        assert not run.finish()
