"""A rebuild gets a redriven message once, whichever of its steps the last release takes."""

import json

import pytest

from tests.compatibility.upgrade import releases
from tests.tools.cli.shop_commands import cli, produce_singly

__all__ = ["cli"]

pytestmark = [pytest.mark.history, pytest.mark.slow, pytest.mark.timeout(300)]

SERVICE = """
import os, saferetry
name = os.environ["SHOP_NAME"]
app = saferetry.App(name, saferetry.MongoClient(os.environ["SHOP_URI"]))

@app.topic(name, dead_letters=f"{name}.dead")
def add(message):
    app.client.get_default_database().effects.insert_one({"value": message.value().decode()})
"""


@pytest.mark.parametrize("old_step", ["redrive", "seek", "failure"])
def test_one_step_of_a_rebuild_is_the_last_releases(shop, cli, uri, tmp_path, old_step):
    source = releases.extract(releases.LAST, tmp_path)
    (tmp_path / "service.py").write_text(SERVICE)
    app = shop.app()
    shop.add_insert_handler(app, dead_letters=shop.dead)

    def run(step, command, *options):
        if step == old_step:
            arguments = ("-m", "saferetry", *command.split(), "service:app", *options, "--yes")
            service = {"SHOP_NAME": shop.name, "SHOP_URI": uri}
            releases.python(*arguments, source=source, cwd=tmp_path, **service)
        else:
            assert cli(app, command, *options, "--yes").exit_code == 0

    produce_singly(shop, [0])
    # A skip records a failure by the same steps as a worker.
    skip = ("skip", shop.name, "--partition", "0", "--through", "0")
    run(None, "seek", shop.name, "--from", "earliest")
    run(None, *skip)
    run("redrive", "dead-letters redrive")
    assert shop.effects == ["0"]
    shop.db.effects.delete_many({})
    run("seek", "seek", shop.name, "--from", "earliest")
    run("failure", *skip)
    assert json.loads(cli(app, "dead-letters list", "--json").stdout)["state"] == "waiting"
    for step in old_step, None:
        run(step, "dead-letters redrive")
    assert shop.effects == ["0"]
