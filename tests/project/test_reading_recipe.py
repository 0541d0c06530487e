"""The manual's handler that reads for a list does what one message after another would do."""

import random
from contextvars import Context

import pytest
from pymongo import monitoring

from saferetry import App
from saferetry.testing import feed
from tests.support.manual import BLOCK, ROOT

PAGE = (ROOT / "docs/performance.md").read_text(encoding="utf-8")
(RECIPE,) = (text for _, _, text in BLOCK.findall(PAGE) if "def withdraw" in text)
ACCOUNTS = ("ann", "bob", "cy")
MESSAGES = 60


class Bank(monitoring.CommandListener):
    """Runs the recipe, beside a plain client that pays in between a handler's read and its write.

    It does so when the first message that the handler has is one of `conflicts`, and can be paid.
    The handler then writes that account, so the deposit must take effect before that message.

    Attributes:
        lengths: How many messages the handler had at each deposit.
        conflicts: The numbers of such messages, among the valid ones.
        deposits: The numbers of those before which it has paid in.
        commands: The names of the commands that the app has sent.
    """

    def __init__(self, mongod, plain_db, source):
        self.conflicts = set()
        self.deposits = set()
        self.lengths = []
        self.commands = []
        self._db = plain_db
        uri = mongod.uri.replace("/?", f"/{plain_db.name}?")
        source = source.replace('"mongodb://localhost:27017/shop?replicaSet=rs0', f'"{uri}')
        self.names = {"__name__": "bank", "listener": self}
        exec(source.replace('10000")', '10000", event_listeners=[listener])'), self.names)

    def outcome_of(self, app, messages):
        self._valid = [each for each in messages if each["cents"] > 0]
        self._db.accounts.insert_many([{"_id": name, "cents": 900} for name in ACCOUNTS])
        with self.names["client"]:
            letters = feed(app, "withdrawals", *messages)
        return {
            "accounts": list(self._db.accounts.find().sort("_id")),
            "ledger": list(self._db.ledger.find({}, {"_id": False}).sort("$natural")),
            "dead letters": [letter.message.offset() for letter in letters],
        }

    def started(self, event):
        self.commands.append(event.command_name)
        if event.command.get("find") == "accounts":
            ids = event.command["filter"]["_id"]
            self._length = len(ids["$in"]) if isinstance(ids, dict) else 1

    def succeeded(self, event):
        if event.command_name == "find" and event.reply["cursor"]["ns"].endswith(".accounts"):
            Context().run(self._pay_in)  # outside the handler's transaction

    def failed(self, event):
        self.commands.append(event.failure.get("codeName"))

    def _pay_in(self):
        number = self._db.ledger.count_documents({})
        if number in self.conflicts - self.deposits:
            message = self._valid[number]
            is_payable = {"_id": message["account"], "cents": {"$gte": message["cents"]}}
            if self._db.accounts.update_one(is_payable, {"$inc": {"cents": 150}}).modified_count:
                self.deposits.add(number)
                self.lengths.append(self._length)


def one_at_a_time(names):
    app, db, model = App("bank", names["client"]), names["db"], names["Withdrawal"]

    @app.topic("withdrawals", dead_letters="withdrawals.dead")
    def withdraw_one(withdrawal: model):
        account = db.accounts.find_one({"_id": withdrawal.account})
        is_paid = account is not None and account["cents"] >= withdrawal.cents
        if is_paid:
            change = {"$set": {"cents": account["cents"] - withdrawal.cents}}
            db.accounts.update_one({"_id": withdrawal.account}, change)
        db.ledger.insert_one({**withdrawal.model_dump(), "paid": is_paid})

    return app


@pytest.fixture
def compare(mongod, admin, database_name):
    """Return the outcomes of a recipe and of the one-message handler, under the same conflicts."""

    def run(source, seed):
        draw = random.Random(seed)
        messages = [
            {
                "account": draw.choice([*ACCOUNTS * 5, "unknown"]),
                "cents": draw.choice([-1, *range(10, 130, 5)]),
            }
            for _ in range(MESSAGES)
        ]
        lists = Bank(mongod, admin[database_name], source)
        lists.conflicts = set(range(MESSAGES))
        outcome = lists.outcome_of(lists.names["app"], messages)
        assert max(lists.lengths) > len(ACCOUNTS) + 1  # so that an account came up twice
        assert "WriteConflict" in lists.commands
        assert lists.commands.count("commitTransaction") < MESSAGES / 2

        admin.drop_database(database_name)
        single = Bank(mongod, admin[database_name], source)
        single.conflicts = lists.deposits
        return outcome, single.outcome_of(one_at_a_time(single.names), messages)

    return run


@pytest.mark.parametrize("seed", range(4))
def test_lists_have_the_effect_of_single_messages(compare, seed):
    of_lists, of_single_messages = compare(RECIPE, seed)
    assert of_lists == of_single_messages
    assert {entry["paid"] for entry in of_lists["ledger"]} == {True, False}


@pytest.mark.extended
def test_without_current_copies_updates_are_lost(compare):
    stale = RECIPE.replace('account["cents"] -= withdrawal.cents', "pass").replace(
        '{"cents": account["cents"]}', '{"cents": account["cents"] - withdrawal.cents}'
    )
    of_lists, of_single_messages = compare(stale, seed=0)
    assert of_lists["accounts"] != of_single_messages["accounts"]


def test_an_operator_that_a_user_adds_counts_for_each_message(mongod, admin, database_name):
    counting = RECIPE.replace('change = {"$set"', 'change = {"$inc": {"withdrawals": 1}, "$set"')
    bank = Bank(mongod, admin[database_name], counting)
    outcome = bank.outcome_of(bank.names["app"], [{"account": "ann", "cents": 1}] * MESSAGES)
    assert outcome["accounts"][0] == {
        "_id": "ann",
        "cents": 900 - MESSAGES,
        "withdrawals": MESSAGES,
    }


def test_a_backlog_takes_a_few_commands_for_hundreds_of_messages(mongod, admin, database_name):
    bank = Bank(mongod, admin[database_name], RECIPE)
    messages = [{"account": ACCOUNTS[number % 3], "cents": 1} for number in range(3_000)]
    assert len(bank.outcome_of(bank.names["app"], messages)["ledger"]) == len(messages)
    assert len(bank.commands) < 0.03 * len(messages)
