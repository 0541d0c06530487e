"""A file that is run as a script and imported, or reloaded, still defines one handler."""

import subprocess
import sys

import pytest
from pymongo import WriteConcern

pytestmark = pytest.mark.slow  # starts many processes

PROGRAM = """
import contextlib, importlib, sys
from saferetry import App, MongoClient

uri, database, other_load = sys.argv[1:]
client = MongoClient(uri)
app = App("shop", client, database=database)

@contextlib.contextmanager
def timed():
    yield

@app.once(key="key")
@timed()
def place(key):
    client[database].orders.insert_one({"key": key})

if __name__ == "__main__":
    place("a")
    exec(other_load)
    place("a")
"""
RELOAD = """
import main
earlier = main.place
earlier("a")
with open(main.__file__, "r+") as file:
    edited = "\\n" + file.read()
    file.seek(0)
    file.write(edited)
importlib.reload(main).place("a")
earlier("a")
"""


@pytest.fixture
def database(admin, database_name):
    return admin.get_database(database_name, write_concern=WriteConcern("majority"))


@pytest.fixture
def run(tmp_path, mongod, database_name):
    for package in ("app", "other"):
        (tmp_path / package).mkdir()
        (tmp_path / package / "main.py").write_text(PROGRAM)

    def run(other_load=""):
        other_load = f"sys.path.append('.')\n{other_load}"
        command = [sys.executable, "-B", "app/main.py", mongod.uri, database_name, other_load]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    return run


@pytest.mark.parametrize(
    "other_load",
    ["import main; main.place('a')", "import app.main as main; main.place('a')", RELOAD],
    ids=["as uvicorn does", "from its package", "reload"],
)
def test_both_copies_work_and_share_their_records(run, database, other_load):
    process = run(other_load)
    assert process.returncode == 0, process.stderr
    assert database.orders.count_documents({}) == 1


def test_other_file_of_the_same_name_is_another_handler(run):
    assert "main.place and other.main.place are both called" in run("import other.main").stderr


@pytest.mark.parametrize("corrected", [{}, {"function_v2": "main.place"}], ids=["0.4", "0.15"])
def test_name_that_earlier_releases_took_from_the_decorator_counts(run, database, corrected):
    assert run().returncode == 0
    stored = {"function": "contextlib.place", **corrected}
    database.saferetry_records.update_many({}, {"$set": stored})
    process = run("import main; main.place('a')")
    assert process.returncode == 0, process.stderr
    assert database.orders.count_documents({}) == 1


def test_corrected_name_in_a_record_of_0_15_shows_a_clash(run, database):
    assert run().returncode == 0
    stored = {"function": "contextlib.place", "function_v2": "refunds.place"}
    database.saferetry_records.update_many({}, {"$set": stored})
    assert "refunds.place" in run("import main; main.place('a')").stderr
