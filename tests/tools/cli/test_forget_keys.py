"""Which keys `saferetry seek --forget-keys` forgets, and what then takes effect."""

import json
import re
import tracemalloc
from datetime import UTC, datetime, timedelta

import pytest
from confluent_kafka import TopicPartition

from saferetry._worker.consumer.admin import repair, used_keys
from tests.support import eventually
from tests.support.profiler import profiled
from tests.tools.cli.repairs import Movement, room, two_partitions
from tests.tools.cli.shop_commands import async_app, cli, store_offset, text_of

__all__ = ["async_app", "cli", "room", "two_partitions"]

extended = pytest.mark.extended


def test_each_event_counts_once_wherever_its_duplicates_are(two_partitions):
    room = two_partitions
    room.deploy("old")
    room.send("ab", 0)
    room.send("cd", 1)
    room.work()
    room.deploy("bad")
    room.send("eaecf", 0)  # with copies of a message in the window, and of two before it
    room.work()
    room.send("fgb", 1)
    room.work()

    room.deploy("new")
    assert room.undo("--from", 2) == ["e", "f", "g"]
    assert "Keys forgotten: 3." in room.forget("--from", 2)
    assert room.keys == ["a", "b", "c", "d"]
    room.send("agd", 0)
    room.send("eh", 1)
    room.work()
    assert room.effects == [
        *(f"{each} old" for each in "abcd"),
        *(f"{each} new" for each in "efgh"),
    ]


@extended
def test_a_first_copy_in_the_window_counts_once_if_its_duplicate_is_not_rewound(two_partitions):
    room = two_partitions
    room.send("ab", 0)
    room.work()
    room.send("bc", 1)
    room.work()
    room.deploy("new")
    assert room.undo("--partition", 0, "--from", 1) == ["b"]
    room.forget("--partition", 0, "--from", 1)
    assert room.shop.stored_offsets == {0: 1, 1: 2}
    room.work()
    assert room.effects == ["a bad", "b new", "c bad"]


@extended
def test_the_plan_for_one_partition_counts_the_keys_of_the_others_apart(two_partitions):
    room = two_partitions
    room.send("ab", 0)
    room.send("cde", 1)
    room.work()

    def plan(*options):
        return text_of(room.seek(*options, "--forget-keys", "--dry-run"))

    output = plan("--partition", 0, "--from", 1)
    assert "lie outside the range: 1." in output
    assert "other partitions have used them: 3." in output
    assert "widen the range" not in plan("--partition", 0, "--from", 0)
    assert "other partitions" not in plan("--from", 1)


@extended
def test_the_dry_run_lists_what_has_taken_effect_and_changes_nothing(room):
    room.deploy("bad", fails="d")
    room.send("ababcd")
    room.send(["line\nbreak"])
    room.work()
    before, name = room.stored, room.shop.name

    first, *others = room.dry_run("--from", 1)
    assert abs(datetime.now(UTC) - datetime.fromisoformat(first.pop("used"))).total_seconds() < 900
    assert first == {
        "origin": f"{name}/0/1",
        "partition": 0,
        "offset": 1,
        "key": "b",
        "corrected": False,
    }
    assert [(each["offset"], each["key"]) for each in others] == [(4, "c"), (6, "line\nbreak")]

    result = room.seek("--from", 1, "--forget-keys", "--dry-run", "--yes")
    assert f"  {name}/0/1  b\n  {name}/0/4  c\n  {name}/0/6  line\\nbreak\n" in result.stdout
    assert "Keys to forget: 3." in text_of(result)
    assert "Other messages in the range: 3." in text_of(result)
    assert "lie outside the range: 1." in text_of(result)
    assert room.seek("--from", 1, "--dry-run", "--yes").exit_code == 0
    assert room.seek("--from", 1, "--forget-keys", answer="n\n").exit_code == 1
    assert room.stored == before


@extended
def test_without_the_flag_the_keys_stay_and_can_be_forgotten_later(room):
    room.send("abc")
    room.work()
    output = text_of(room.seek("--from", 1, answer="y\n"))
    assert "Without --forget-keys, no message whose key is used is reprocessed" in output
    assert "name=" not in output
    assert (room.keys, room.shop.stored_offsets) == (["a", "b", "c"], {0: 1})

    room.deploy("new")
    assert room.undo("--from", 1) == ["b", "c"]
    assert "rewinds again" not in text_of(room.seek("--from", 1, "--forget-keys", answer="y\n"))
    room.work()
    assert room.effects == ["a bad", "b new", "c new"]


@extended
def test_a_partition_that_lags_is_not_moved_forward(two_partitions):
    room = two_partitions
    room.send("abc", 0)
    room.send("d", 1)
    room.work()
    room.send("efg", 1)
    room.deploy("new")
    assert room.undo("--from", 2) == ["c"]
    room.forget("--from", 2)
    assert room.shop.stored_offsets == {0: 2, 1: 1}
    room.work()
    assert room.effects == ["a bad", "b bad", "c new", "d bad", "e new", "f new", "g new"]


@extended
def test_the_keys_of_another_topic_and_of_another_name_stay(room, open_shop):
    other = open_shop()
    room.deploy("bad", name="stock")

    @room.app.topic(other.name, key="movement.id", same=(), name="stock")
    def move_too(movement: Movement):
        room.book(movement.id, "other")

    @room.app.once(key="event", name="stock-2")
    def neighbour(event):
        room.book(event, "function")

    neighbour("n")
    other.produce([json.dumps({"id": "b"})])
    with room.shop.running(room.app):
        eventually(lambda: "b" in room.keys)
        room.send("ba")  # the same payload at the same partition and offset
        eventually(lambda: "a" in room.keys)
    output = room.forget("--from", 0)
    assert "Keys that stay because another topic has used them: 1." in output
    assert "function has used them" not in output
    assert room.keys == ["b", "n"]


@pytest.mark.apache_kafka
def test_the_keys_of_a_recreated_topic_stay(room):
    shop = room.shop
    room.send("abc")
    room.work()
    shop.kafka.admin.delete_topics([shop.name])[shop.name].result()
    eventually(lambda: shop.name not in shop.kafka.admin.list_topics().topics)
    shop.kafka.create_topic(shop.name)
    room.send("da")
    with shop.running(room.app):
        eventually(lambda: shop.db.saferetry_progress.find_one({"next": 2}))

    assert room.undo("--from", 0) == ["d"]
    assert "Kafka no longer has their messages: 3." in room.forget("--from", 0)
    assert room.keys == ["a", "b", "c"]


@pytest.mark.apache_kafka
def test_the_keys_of_deleted_messages_stay(room):
    room.send("abca")
    room.work()
    (deletion,) = room.shop.kafka.admin.delete_records(
        [TopicPartition(room.shop.name, 0, 2)]
    ).values()
    deletion.result()
    room.deploy("new")
    assert room.undo("--from", "earliest") == ["c"]
    assert "Kafka no longer has their messages: 2." in room.forget("--from", "earliest")
    room.work()
    assert room.effects == ["a bad", "b bad", "c new"]


@extended
@pytest.mark.parametrize("field", ["payload", "envelope"])
def test_a_key_stays_if_another_message_is_at_its_position(room, field):
    app = room.app = room.shop.app()
    room.shop.add_insert_handler(app, key=lambda message: message.key().decode(), same=())
    for key in b"a", b"b":
        room.shop.kafka.produce(room.shop.name, b"+1", key=key, partition=0)
    room.shop.produced[0] = 2
    room.work()
    room.shop.db.saferetry_records.update_one({"_id.key": "a"}, {"$set": {field: bytes(16)}})
    assert "Kafka no longer has their messages: 1." in room.forget("--from", 0)
    assert room.keys == ["a"]


@extended
def test_a_tombstone_is_repaired(room):
    room.app = room.shop.app()

    @room.app.topic(room.shop.name, key=lambda message: message.key().decode(), same=())
    def remove(message):
        room.book(message.key().decode(), "bad")

    room.shop.kafka.produce(room.shop.name, None, key=b"a", partition=0)
    room.shop.produced[0] = 1
    room.work()
    assert room.undo("--from", 0) == ["a"]


@extended
def test_a_message_that_the_corrected_release_cannot_decode_can_be_redriven(room):
    class Strict(Movement):
        warehouse: str

    room.send("a")
    room.work()
    room.deploy("strict", model=Strict)
    assert room.undo("--from", 0) == ["a"]
    room.forget("--from", 0)
    room.work()
    assert (room.effects, room.letters()) == ([], ["waiting"])
    room.deploy("new")
    assert room.cli(room.app, "dead-letters redrive", "--yes").exit_code == 0
    assert room.effects == ["a new"]


@extended
@pytest.mark.parametrize(
    ("options", "keys"),
    [({"key": lambda movement: movement.id.upper()}, ["A"]), ({"same": ("movement.id",)}, ["a"])],
    ids=["key", "same"],
)
def test_the_corrected_release_may_have_other_options(room, options, keys):
    room.deploy("bad", same=("movement.units",))
    room.send("a")
    room.work()
    room.deploy("new", **options)
    assert room.undo("--from", 0) == ["a"]
    room.forget("--from", 0)
    room.shop.produce([json.dumps({"id": "a", "units": 1, "resent": True})])
    room.work()
    assert (room.effects, room.keys, room.letters()) == (["a new"], keys, [])


@extended
def test_a_redriven_message_is_reprocessed(room):
    room.deploy("bad", fails="a")
    room.send("ab")
    room.work()
    room.deploy("bad")
    assert room.cli(room.app, "dead-letters redrive", "--yes").exit_code == 0
    room.deploy("new")
    assert room.undo("--from", 0) == ["a", "b"]
    room.forget("--from", 0)
    room.work()
    assert (room.effects, room.letters()) == (["a new", "b new"], ["redriven"])


@extended
@pytest.mark.parametrize("takes_messages", [False, True])
def test_a_corrected_message_waits_for_the_same_correction(room, tmp_path, takes_messages):
    shop = room.shop
    if takes_messages:
        room.app = shop.app()
        options = {"value": Movement, "same": (), "dead_letters": shop.dead}

        @room.app.topic(shop.name, key=lambda message: message.value().id, **options)
        def move(message):
            room.book(message.value().id, "bad")

    shop.kafka.produce(shop.name, b"{id: a}", key=b"k", partition=0, headers={"from": b"till"})
    shop.produced[0] = 1
    (tmp_path / "value").write_text('{"id": "a"}')
    correction = ("--origin", f"{shop.name}/0/0", "--value-file", tmp_path / "value", "--yes")
    room.work()
    assert room.cli(room.app, "dead-letters redrive", *correction).exit_code == 0

    room.deploy("new")
    assert [each["corrected"] for each in room.dry_run("--from", 0)] == [True]
    room.undo("--from", 0)
    room.forget("--from", 0)
    room.work()
    assert (room.effects, room.letters()) == ([], ["waiting"])
    assert room.cli(room.app, "dead-letters redrive", *correction).exit_code == 0
    assert room.effects == ["a new"]


@extended
def test_on_failure_runs_again_if_the_message_still_fails(room):
    def set_aside(failure):
        (message,) = failure.arguments.values()
        room.book(json.loads(message.value())["id"], "failed")

    options = {"on_failure": set_aside, "dead_letters": None}
    room.deploy("bad", fails="ab", **options)
    room.send("aba")
    room.work()
    room.deploy("new", fails="a", **options)
    assert room.undo("--from", 0) == ["a", "b"]
    room.forget("--from", 0)
    room.work()
    assert room.effects == ["a failed", "b new"]


@extended
def test_the_keys_of_a_nested_function_stay_until_they_are_forgotten_by_name(room):
    app = room.app = room.shop.app()

    @app.once(key="movement.id", name="book")
    def book(movement: Movement):
        room.book(movement.id, "nested")

    @app.topic(room.shop.name)
    def move(movement: Movement):
        book(movement)

    room.send("ab")
    room.work()
    room.deploy("new", name="book")
    assert room.undo("--from", 0) == []
    output = room.forget("--from", 0)
    assert "an @app.once function has used them: 2. Their records name no message" in output
    assert "`saferetry records forget MODULE:APP book KEY...`" in output
    room.shop.db.effects.delete_one({"id": "b"})
    assert room.cli(room.app, "records forget", "book", "b", "--yes").exit_code == 0
    room.work()
    assert room.effects == ["a nested", "b new"]


@extended
def test_a_repetition_after_workers_have_run_says_that_it_rewinds_again(room):
    room.send("ab")
    room.work()
    assert "rewinds again" not in text_of(room.seek("--from", 1, "--forget-keys", answer="y\n"))
    room.work()
    result = room.seek("--from", 1, "--forget-keys", answer="y\n")
    assert "This rewinds again. Forget these keys" in result.stderr
    assert (room.keys, room.shop.stored_offsets) == (["a"], {0: 1})


@extended
def test_an_app_with_an_async_client_is_repaired(room, async_app):
    room.send("abc")
    room.work()
    room.app = async_app

    @async_app.topic(room.shop.name, key="movement.id", same=())
    async def move(movement: Movement): ...

    room.interrupt("--from", 1)
    assert "Keys forgotten: 2." in room.forget()
    assert (room.keys, room.shop.stored_offsets) == (["a"], {0: 1})


@extended
def test_the_records_are_read_once_by_id_and_long_work_shows_its_progress(room, monkeypatch):
    monkeypatch.setattr(repair, "_PAGE_LENGTH", 2)
    monkeypatch.setattr(used_keys, "_PAGE_LENGTH", 2)
    monkeypatch.setenv("TTY_COMPATIBLE", "1")
    monkeypatch.setenv("TERM", "xterm")
    room.send("abcdefg")
    room.work()
    room.shop.db.saferetry_records.insert_many(
        {"_id": {"app": room.shop.name, "handler": name, "key": str(number)}}
        for name in ("a", "z")
        for number in range(50)
    )
    with profiled(room.shop.db) as operations:
        result = room.seek("--from", 2, "--forget-keys", "--yes")
    examined = {"query": 0, "getmore": 0, "remove": 0}
    for each in operations:
        if each["ns"].endswith(".saferetry_records") and each["op"] in examined:
            examined[each["op"]] += each["docsExamined"]
    assert (examined["query"] + examined["getmore"], examined["remove"]) == (7, 5)
    counts = {"Reading records": "7/?", "Comparing messages": "5/?", "Forgetting keys": "5/5"}
    for activity, count in counts.items():
        assert re.search(f"{activity}.*{re.escape(count)}", result.stderr)
        assert activity not in result.stdout


@extended
def test_the_memory_does_not_grow_with_the_records_that_stay(room, monkeypatch):
    monkeypatch.setattr(used_keys, "_PAGE_LENGTH", 100)
    room.send("ab")
    room.work()
    name, now = room.shop.name, datetime.now(UTC)

    def peak_beside(numbers):
        room.shop.db.saferetry_records.insert_many(
            {
                "_id": {"app": name, "handler": name, "key": str(number)},
                "origin": f"{name}/{number % 2}/{number}",  # half are of a former log's range
                "created": now - timedelta(seconds=number),
            }
            for number in numbers
        )
        tracemalloc.start()
        try:
            assert [each["key"] for each in room.dry_run("--from", 1)] == ["b"]
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    few = peak_beside(range(500))
    assert peak_beside(range(500, 20_000)) - few < 20 * 20_000  # a record takes over 500 bytes


@extended
@pytest.mark.parametrize(
    ("options", "error"),
    [
        (("--forget-keys",), "is unfinished, and a new one needs --from"),
        (("--forget-keys", "--from", 0, "--json"), "--json needs --forget-keys and --dry-run"),
        (("--dry-run", "--from", 0, "--json"), "--json needs --forget-keys and --dry-run"),
        (("--forget-keys", "--from", 0), "no offset is stored"),
    ],
)
def test_bad_input_changes_nothing(room, options, error):
    assert error in text_of(room.seek(*options, "--yes"))
    assert room.stored == ([], [])


@extended
def test_a_topic_without_a_key_is_refused(room):
    room.send("a")
    store_offset(room.shop, 1)
    room.deploy("new", key=None, same=None)
    output = text_of(room.seek("--from", 0, "--forget-keys", "--yes"))
    assert "has no key=, so leave out --forget-keys" in output
    assert room.shop.stored_offsets == {0: 1}
