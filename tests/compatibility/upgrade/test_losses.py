"""Release 0.15 and this one share records and calls whose values lose something in BSON."""

import json

import pytest

from tests.compatibility.upgrade import releases

pytestmark = [pytest.mark.history, pytest.mark.timeout(120)]

PLAIN = "[datetime.datetime(2026, 2, 28, 23, 0, 0, 123000), 402]"
EXACT = (
    "(datetime.datetime(2026, 3, 1, 8, 0, 0, 123456, "
    "tzinfo=zoneinfo.ZoneInfo(key='Asia/Tokyo')), 402)"
)
WRITE = "InsertOneResult(7, acknowledged=True)"
RELEASES = [("0.15", "this"), ("this", "0.15"), ("this", "this")]


@pytest.mark.parametrize(("writer", "reader"), RELEASES)
def test_each_release_honours_the_others_work(writer, reader, uri, admin, database_name, tmp_path):
    sources = {"0.15": releases.extract("0.15", tmp_path), "this": releases.CURRENT}
    releases.python("program_losses.py", uri, source=sources[writer])
    seen = json.loads(releases.python("program_losses.py", uri, "drain", source=sources[reader]))

    slot, write = (EXACT, WRITE) if writer == reader else (PLAIN, "None")
    assert seen == {"book": slot, "write": write, "log_in": "s3cret", "notify": [slot, "s3cret"]}
    effects = sorted(each["of"] for each in admin[database_name].effects.find())
    assert effects == ["bill", "book", "log_in", "notify", "write"]
