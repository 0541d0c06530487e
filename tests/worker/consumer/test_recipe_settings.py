"""The settings without which the manual's Kafka programs lose or repeat messages.

`test_recipes_and_producers.py` shows their effect, but needs Apache Kafka.
"""

import pytest

from tests.support.manual import ROOT
from tests.support.tutorial import BLOCK

READ_COMMITTED = 'isolation_level="read_committed"'


@pytest.mark.parametrize(
    ("page", "title", "setting"),
    [
        ("existing-consumer.md", "single_message_loop.py", READ_COMMITTED),
        ("existing-consumer.md", "kafka_python_loop.py", READ_COMMITTED),
        ("existing-consumer.md", "aiokafka_loop.py", READ_COMMITTED),
        ("existing-consumer.md", "confluent_loop.py", '"check.crcs": True'),
        ("frameworks.md", "faststream_app.py", READ_COMMITTED),
        ("frameworks.md", "faststream_app.py", "parser=parse"),
        ("frameworks.md", "quix_shop.py", '"check.crcs": True'),
        ("frameworks.md", "airflow_shop.py", '"check.crcs": True'),
        ("frameworks.md", "airflow_shop.py", "raise KafkaException(errors[0])"),
        ("tutorial.md", "send.py", '"enable.idempotence": True'),
    ],
)
def test_a_program_overrides_the_unsafe_default_of_its_library(page, title, setting):
    blocks = BLOCK.findall((ROOT / "docs" / page).read_text(encoding="utf-8"))
    (program,) = (text for _, name, text in blocks if name == title)
    assert setting in program
