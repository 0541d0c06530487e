"""Runs the recipes for Quix Streams, Faust, Airflow and RabbitMQ: the long suite `frameworks`.

The frameworks pin their own dependencies, so each runs in a virtual environment of its own, which
make builds from a file in `requirements/`. The tests themselves import none of them.

The recipes that are proved in `tests/worker/consumer/` meet their outage of MongoDB here.
"""
