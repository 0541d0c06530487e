"""Before it asks, each command names the kinds of effect that it sets off or holds back."""

import pytest

from tests.tools.cli.shop_commands import cli, fail, produce_singly, store_offset, text_of
from tests.worker.consumer.dead_letters import write_letter_of_0_2

__all__ = ["cli", "fail"]

EFFECTS = "after-commit calls and published messages"


@pytest.fixture
def app(shop):
    app = shop.app()
    shop.add_insert_handler(app, dead_letters=shop.dead)

    @app.after_commit
    def send_mail(): ...

    @app.after_commit(name="charge")
    def take_money(): ...

    return app


def declined(cli, app, command, *options):
    """Return what a command has said when it asks."""
    result = cli(app, command, *options, answer="n\n")
    assert result.exit_code == 1
    return text_of(result)


def test_a_rewind_asks_about_the_calls_that_go_out_again(shop, app, cli):
    produce_singly(shop, range(3))
    store_offset(shop, 2)
    rewind = declined(cli, app, "seek", shop.name, "--from", "earliest")
    assert f"Any {EFFECTS} of that work will go out again. They get new IDs" in rewind
    assert f"Reprocess them, and repeat their {EFFECTS}?" in rewind
    assert "charge" not in rewind  # the handler calls nothing
    assert "timers" not in rewind
    assert "even if you have redriven or discarded them" in rewind
    forward = declined(cli, app, "seek", shop.name, "--from", "latest")
    assert f"their {EFFECTS} never go out" in forward
    assert "again" not in forward
    assert shop.stored_offsets == {0: 2}


def test_a_rewind_begins_with_the_test_for_a_safe_replay_and_names_the_timers(shop, app, cli):
    app.timer(name="invoice")(lambda: None)
    produce_singly(shop, range(2))
    store_offset(shop, 1)
    rewind = declined(cli, app, "seek", shop.name, "--from", "earliest")
    assert rewind.index("A replay reads today's data") < rewind.index("will be reprocessed")
    assert "`saferetry calls discard`. That includes timers with `key=`" in rewind
    forward = declined(cli, app, "seek", shop.name, "--from", "latest")
    assert "replay" not in forward
    assert "--scheduled" not in forward


def test_a_script_is_told_too(shop, cli):
    produce_singly(shop, range(2))
    store_offset(shop, 2)
    app = shop.app()
    shop.add_insert_handler(app)
    output = text_of(cli(app, "seek", shop.name, "--from", "earliest", "--yes"))
    assert "Any published messages of that work will go out again" in output


def test_a_first_offset_does_not_promise_that_nothing_is_reprocessed(shop, app, cli):
    produce_singly(shop, range(3))
    output = declined(cli, app, "seek", shop.name, "--from", "1")
    assert "about 2 from there on will" in output
    assert f"under another name, will write again and repeat their {EFFECTS}" in output
    assert "0 messages will be reprocessed" not in output


def test_skip_says_what_is_held_back(shop, app, cli):
    produce_singly(shop, range(2))
    store_offset(shop, 1)
    output = declined(cli, app, "skip", shop.name, "--partition", 0, "--through", 1)
    assert f"Their {EFFECTS} go out only if you redrive them" in output


def test_redrive_and_discard_say_what_becomes_of_the_calls(shop, app, fail, cli):
    fail()
    redrive = declined(cli, app, "dead-letters redrive")
    assert f"The app's workers will deliver any {EFFECTS}" in redrive
    assert "again" not in redrive
    assert "will never go out, including any after-commit calls." in declined(
        cli, app, "dead-letters discard", "--all"
    )
    write_letter_of_0_2(shop, 1)
    unverified = declined(cli, app, "dead-letters redrive", "--include-unverified")
    assert (
        f"If an unverified message has taken effect, it will write again. Any {EFFECTS}"
        in unverified
    )


def test_discard_does_not_claim_that_an_app_publishes(shop, fail, cli):
    app = shop.app()
    shop.add_insert_handler(app, dead_letters=shop.dead)
    fail()
    output = declined(cli, app, "dead-letters discard", "--all")
    assert "They will never take effect" in output
    assert "published" not in output
    assert "after-commit" not in output


def test_forget_says_that_the_calls_go_out_again(shop, app, cli):
    @app.once(key="order")
    def place(order):
        app.publish("placed", order)

    place("7")
    assert f"Any {EFFECTS} of that work will go out again" in declined(
        cli, app, "records forget", "place", "7"
    )
    cli(app, "records forget", "place", "7", "--yes")
    place("7")
    assert len(shop.db.saferetry_outbox.distinct("id")) == 2
