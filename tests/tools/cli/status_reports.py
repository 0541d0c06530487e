"""An app with a failing handler, and what `saferetry status` reports about it."""

import json
import shlex

import pytest
from pymongo import WriteConcern

from tests.tools.cli.inspected import REFERENCE
from tests.tools.cli.runner import run_cli


@pytest.fixture
def app(shop, expose):
    return expose(shop.app())


@pytest.fixture
def database(shop):
    return shop.db.with_options(write_concern=WriteConcern("majority"))


def add_handler(shop, app, **options):
    """Register a handler that refuses the values in the returned set."""
    refused = {"bad"}

    @app.topic(shop.name, **options)
    def add(message):
        value = message.value().decode()
        if value in refused:
            raise ValueError(value)
        app.client[shop.db.name].effects.insert_one({"value": value})

    return refused


def produce(shop, *values, partition=0):
    for value in values:  # the embedded broker's end offset counts batches
        shop.produce([value], partition)


def status(shop, *options):
    """Return the report, with its problems by kind."""
    options = options or ("--kafka", shop.kafka.address)
    result = run_cli("status", REFERENCE, "--json", *options)
    report = json.loads(result.stdout)
    assert result.exit_code == bool(report["problems"])
    return {**report, "problems": {problem["kind"]: problem for problem in report["problems"]}}


def paste(problem):
    """Run each of a problem's commands, and agree if it asks."""
    commands = [remedy["command"] for remedy in problem["remedies"] if remedy["command"]]
    assert commands
    for line in commands:
        result = run_cli(*shlex.split(line)[1:], answer="y\n")
        assert result.exit_code == 0, (line, result.output, result.exception)
