"""An outage of MongoDB under the recipe for FastStream and the programs of "Keep your loop".

`tests/worker/consumer/test_existing_consumer.py` takes them through the other faults. This one is
here because it kills the server. Their libraries are among the tests' own requirements.
"""

import sys
from collections import Counter

import pytest

from tests.suites.frameworks.kafka_run import SESSION, KafkaRun
from tests.suites.frameworks.proof import edited
from tests.worker.consumer.recipe_proof import PROGRAMS, kafka_replacements

pytestmark = [pytest.mark.framework, pytest.mark.apache_kafka]


class LoopRun(KafkaRun):
    """Each message credits one cent to an account of its own."""

    def payload(self, item):
        return {"account": item, "cents": 1}

    def stored(self):
        return Counter({each["_id"]: each["cents"] for each in self._site.database.accounts.find()})

    def adapt(self, program, member):
        return edited(program, kafka_replacements(program, self.kafka.address, self.name, SESSION))

    def launch(self, file):
        return [sys.executable, str(file)]


@pytest.mark.parametrize("title", [title for title in PROGRAMS if title != "plain_loop.py"])
def test_outage_beyond_the_budget_loses_no_message(title, site, kafka):
    with LoopRun(PROGRAMS[title], site, kafka) as run:
        run.begin_with_an_outage()
        assert not run.finish()


@pytest.mark.parametrize(
    ("title", "setting"),
    [
        ("confluent_loop.py", '"enable.auto.commit": False,'),
        ("aiokafka_loop.py", "enable_auto_commit=False,"),
        ("kafka_python_loop.py", "enable_auto_commit=False,"),
        ("faststream_app.py", "ack_policy=AckPolicy.NACK_ON_ERROR,"),
    ],
)
def test_default_commits_lose_the_messages_of_a_failed_call(title, setting, site, kafka):
    with LoopRun(edited(PROGRAMS[title], {setting: ""}), site, kafka) as run:
        run.begin_with_an_outage()
        assert run.finish().missing
