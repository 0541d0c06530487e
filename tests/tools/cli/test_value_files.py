"""`redrive --value-file` refuses what an editor or `echo` has added to a value."""

import codecs
import json

import pytest
from google.protobuf.wrappers_pb2 import BytesValue, StringValue

from tests.tools.cli.shop_commands import async_app, cli, fail, text_of

__all__ = ["async_app", "cli", "fail"]

pytestmark = pytest.mark.extended

BREAK, MARK = "ends with a line break", "begins with a byte order mark"
UTF_16 = codecs.BOM_UTF16_LE + "home\r\n".encode("utf-16-le")  # from `>` in Windows PowerShell
# It reads as text: a tag and a length of 10, and then a string that ends with a 10.
PROTOBUF = StringValue(value="home town\n").SerializeToString()


@pytest.fixture
def seen():
    """The values that the handler has got."""
    return []


@pytest.fixture
def redrive(shop, cli, tmp_path):
    def redrive_with(app, value, *options):
        (path := tmp_path / "value").write_bytes(value)
        arguments = ("--origin", f"{shop.name}/0/0", "--value-file", path, "--yes", *options)
        return cli(app, "dead-letters redrive", *arguments)

    return redrive_with


def app_with(shop, decoder, seen):
    app = shop.app()

    @app.topic(shop.name, value=decoder, dead_letters=shop.dead)
    def keep(message):
        seen.append(message.value())

    return app


@pytest.mark.parametrize("runner", ["sync", "async"])
def test_a_value_from_echo_is_refused_and_can_still_be_corrected(
    shop, fail, redrive, request, runner
):
    if runner == "sync":
        app = shop.app()

        @app.topic(shop.name, dead_letters=shop.dead)
        def store(place: str):
            app.client[shop.db.name].effects.insert_one({"value": place})

    else:
        app = request.getfixturevalue("async_app")

        @app.topic(shop.name, dead_letters=shop.dead)
        async def store_async(place: str):
            await app.client[shop.db.name].effects.insert_one({"value": place})

    fail(value=b"hmoe")
    for options in (["--dry-run"], []):
        result = redrive(app, b"home\n", *options)
        assert result.exit_code != 0
        assert BREAK in text_of(result)
    assert redrive(app, b"home").exit_code == 0
    assert shop.effects == ["home"]


@pytest.mark.parametrize(
    ("decoder", "original", "value", "cause"),
    [
        pytest.param(str, b"hmoe", b"home\r\n", BREAK, id="Windows line end"),
        pytest.param(str, b"hmoe\n", b"home\r\n", BREAK, id="another line end"),
        pytest.param(str, b"hmoe\n", b"home\n\n", BREAK, id="blank line"),
        pytest.param(str, b"hmoe", b"home\n  ", BREAK, id="line of spaces"),
        pytest.param(str, b"one\ntow", b"one\ntwo\n", BREAK, id="several lines"),
        pytest.param(str, b"caf\xe9", "café\n".encode(), BREAK, id="original in Latin-1"),
        pytest.param(str, b"\x00\xff", b"home\n", BREAK, id="binary original of a text"),
        pytest.param(str, b"24", b"42\n", BREAK, id="digits as text"),
        pytest.param(str, b"[x] hmoe", b"[x] home\n", BREAK, id="text that begins like JSON"),
        pytest.param(None, b"hmoe", b"home\n", BREAK, id="bytes"),
        pytest.param(lambda data: data.decode(), b"24", b"42\n", BREAK, id="own decoder"),
        pytest.param(str, b"hmoe", codecs.BOM_UTF8 + b"home", MARK, id="UTF-8"),
        pytest.param(dict, b"{", codecs.BOM_UTF8 + b"{}\r\n", MARK, id="JSON"),
        pytest.param(dict, b"\x00{", codecs.BOM_UTF8 + b"{}", MARK, id="binary original of JSON"),
        pytest.param(None, b"hmoe", UTF_16, MARK, id="UTF-16"),
        pytest.param(None, b"hmoe", codecs.BOM_UTF16_BE + b"\0a", MARK, id="big-endian"),
        pytest.param(str, codecs.BOM_UTF8 + b"hmoe", UTF_16, MARK, id="another mark"),
    ],
)
def test_an_addition_is_refused(shop, fail, redrive, seen, decoder, original, value, cause):
    fail(value=original)
    result = redrive(app_with(shop, decoder, seen), value)
    assert result.exit_code != 0
    assert cause in text_of(result)
    assert seen == []


@pytest.mark.parametrize(
    ("decoder", "original", "value", "expected"),
    [
        pytest.param(dict, b"{", b'{"n": 1}\n', {"n": 1}, id="object"),
        pytest.param(int | None, b"4 2", b"42\n", 42, id="JSON number"),
        pytest.param(json.loads, b"4 2", b"42\n", 42, id="number for json.loads"),
        pytest.param(int, b"4 2", b"42\r\n", 42, id="number for int"),
        pytest.param(None, b"{", b'{"n": 1}\n', b'{"n": 1}\n', id="object that the handler parses"),
        pytest.param(str, b"[", b"[1]\n", "[1]\n", id="array that the handler parses"),
        pytest.param(None, b"<a>", b"<a/>\n", b"<a/>\n", id="XML"),
        pytest.param(str, b"hmoe\n", b"home\n", "home\n", id="same ending"),
        pytest.param(str, b"hmoe \r\n", b"home\r\n", "home\r\n", id="same Windows ending"),
        pytest.param(str, b"home\n", b"home", "home", id="ending removed"),
        pytest.param(str, b"one\ntow", b"one\ntwo", "one\ntwo", id="inner line break"),
        pytest.param(str, "\ufeffa".encode(), "\ufeffb".encode(), "\ufeffb", id="same mark"),
        pytest.param(None, UTF_16[:-2], UTF_16, UTF_16, id="UTF-16 as the original"),
        pytest.param(
            StringValue, b"\n\nhome", PROTOBUF, StringValue(value="home town\n"), id="Protobuf"
        ),
        pytest.param(
            BytesValue.FromString,
            b"broken",
            b"\n\x01\n",
            BytesValue(value=b"\n"),
            id="binary value",
        ),
        pytest.param(None, b"\x02a", b"\n", b"\n", id="binary original"),
        pytest.param(None, b"\x00\x01", b"\xff\xfe", b"\xff\xfe", id="binary that looks marked"),
    ],
)
def test_other_values_pass_unchanged(shop, fail, redrive, seen, decoder, original, value, expected):
    fail(value=original)
    result = redrive(app_with(shop, decoder, seen), value)
    assert result.exit_code == 0, text_of(result)
    assert seen == [expected]
