"""A Kafka consumer written for 0.17, whose operator has corrected two dead letters and then rewound past one of them."""

from pathlib import Path
from tempfile import TemporaryDirectory

from pydantic import BaseModel
from typer.testing import CliRunner

from saferetry import App, Message
from tests.compatibility import command_line
from tests.compatibility.handlers_0_2 import DATABASE

REFERENCE = f"{__name__}:app"
TOPIC, DEAD_LETTERS = "fees", "fees.dead"
MESSAGES = [b'{"cents": "ten"}', b'{"cents": 20}', b'{"cents": "thirty"}']
CORRECTIONS = {0: b'{"cents": 10}', 2: b'{"cents": 30}'}  # by offset

app = App("bursar", database=DATABASE)


class Fee(BaseModel):
    cents: int


@app.topic(TOPIC, dead_letters=DEAD_LETTERS)
def on_fee(message: Message[Fee]):
    app.client[DATABASE].fees.insert_one({"offset": message.offset(), "cents": message.value().cents})


def create_topics(broker):
    for topic in (TOPIC, DEAD_LETTERS):
        broker.create_topic(topic)
    broker.produce_many(TOPIC, MESSAGES, partition=0)


def correct(broker, offset, value):
    """Redrive a message with another value, and return the command's exit status."""
    with TemporaryDirectory() as folder:
        file = Path(folder, "value")
        file.write_bytes(value)
        options = ("--kafka", broker.address, "--origin", f"{TOPIC}/0/{offset}", "--value-file", str(file), "--yes")
        return CliRunner().invoke(command_line._application(), ("dead-letters", "redrive", REFERENCE, *options), catch_exceptions=False).exit_code
