"""The remedies of `saferetry status` let each message take effect once."""

from bson import Timestamp

from saferetry import App
from tests.support import eventually
from tests.tools.cli.inspected import expose
from tests.tools.cli.runner import run_cli
from tests.tools.cli.shop_commands import produce_singly, store_offset
from tests.tools.cli.status_reports import status

__all__ = ["expose"]


def test_a_truncated_log_is_continued_at_its_first_new_message(shop, expose):
    app = expose(shop.app())
    shop.add_insert_handler(app)
    produce_singly(shop, ["processed", "new"])
    store_offset(shop, 5)  # as if the broker had lost four processed messages

    (remedy,) = status(shop)["problems"]["log_truncated"]["remedies"]
    assert "--from OFFSET" in remedy["command"]
    assert run_cli(*remedy["command"].replace("OFFSET", "1").split()[1:], "--yes").exit_code == 0

    shop.consume(app)
    assert shop.effects == ["new"]


def test_a_worker_without_topics_empties_the_outbox_of_a_former_name(shop, expose):
    renamed = expose(shop.app())
    shop.add_insert_handler(renamed)
    former = App(f"{shop.name}-former", renamed.client, database=shop.db.name)
    mails = []

    @former.after_commit
    def mail(order):
        mails.append(order)

    @former.once(key="order")
    def confirm(order):
        mail(order)

    confirm(7)
    shop.db.saferetry_outbox.update_one({}, {"$set": {"ts": Timestamp(1, 1)}})
    shop.produce(["order"])
    shop.consume(renamed)
    remedy = status(shop)["problems"]["other_app"]["remedies"][0]
    assert "without any @app.topic" in str(remedy)

    with shop.running(former):
        eventually(lambda: not shop.db.saferetry_outbox.count_documents({}))
    assert (mails, shop.effects) == ([7], ["order"])
