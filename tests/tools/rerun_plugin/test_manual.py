"""What the manual says about the option: its output, and which broken rules it finds."""

import re

import pytest

from tests.support.manual import BLOCK
from tests.tools.rerun_plugin.running import OPTION, ROOT, run_pytest

pytestmark = pytest.mark.slow  # starts many processes

PAGE = (ROOT / "docs/testing.md").read_text(encoding="utf-8")
RULES = (ROOT / "docs/handler-rules.md").read_text(encoding="utf-8")
ROW = re.compile(r"^\| \[(.+?)\]\((\S+)\) \| (\w+)(.*) \|$", re.MULTILINE)
COUNTING = "Write a shared document before you count"

# For each rule, the body of a test that only calls its examples, and asserts nothing.
CALLS = {
    "Use the app's client": "place(7)",
    "Do not raise after a write that you want to keep": "pytest.raises(Declined, pay, 7, 20_000)",
    "Send email and messages after the commit": "place(7)",
    COUNTING: "db.parcels.insert_one({'_id': 1, 'order': 7, 'packed': False}); pack(1, 7)",
    "Let saferetry do the retrying": "db.stock.insert_one({'_id': 'box', 'left': 9}); ship(7)",
    "Create indexes and collections at startup": "place(7)",
    "Keep state in MongoDB, not in memory": "register(7, 'ada')",
    "Read files and streams before the call": "",  # the examples make the call
    "Pass the context to threads": "ship(7)",
    "Write the document that a decision depends on": (
        "db.shows.insert_one({'_id': 'matinee', 'sold': 0}); sell(7, 'matinee')"
    ),
}
SURROUNDINGS = """
import io, itertools, sys
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock
import pytest

Declined = ValueError
send_email = Mock()
get_quote = Mock(side_effect=itertools.chain([ConnectionError], itertools.repeat(5)))
pool = ThreadPoolExecutor()
sys.stdin = io.StringIO("item,cents\\npen,100\\nbook,900\\n")
for name in db.list_collection_names():
    db[name].delete_many({})
"""


# The program whose report the page quotes, and its tests.
EXAMPLE = {
    "shop.py": """\
from saferetry import App, MongoClient

client = MongoClient("mongodb://localhost:27017/shop?replicaSet=rs0&socketTimeoutMS=10000")
db = client.get_default_database()
app = App("shop", client)
known_customers = set()


@app.once(key="request_id")
def register(request_id, customer):
    if customer not in known_customers:
        db.customers.insert_one({"name": customer})
        known_customers.update([customer])  # with `add`, the decorator would refuse it
    return "welcome"


@app.once(key="payment")
def pay(payment, cents):
    db.payments.insert_one({"_id": payment, "declined": cents > 10_000})
    if cents > 10_000:
        raise ValueError("declined")
""",
    "test_shop.py": """\
from uuid import uuid4

import pytest
import shop


def test_register():
    assert shop.register(uuid4().hex, "ada") == "welcome"


def test_large_payment():
    with pytest.raises(ValueError, match="declined"):
        shop.pay(uuid4().hex, 20_000)
""",
}


def blocks_in(text):
    return {title: source for _, title, source in BLOCK.findall(text)}


@pytest.fixture
def save(tmp_path, mongod, database_name):
    def save_example(name, source):
        address = f"127.0.0.1:{mongod.port}/{database_name}"
        (tmp_path / name).write_text(source.replace("localhost:27017/shop", address))

    return save_example


def test_each_example_of_the_rules_has_the_documented_result(save, tmp_path):
    sections = {each.partition("\n")[0]: blocks_in(each) for each in RULES.split("\n## ")}
    rules = [heading for heading, blocks in sections.items() if "Wrong" in blocks]
    setup = blocks_in(RULES)["Setup"] + SURROUNDINGS
    for number, rule in enumerate(rules):
        for title in ("Wrong", "Right"):
            name = f"{title}{number}"
            own_setup = setup.replace('App("shop"', f'App("{name}"')
            save(f"{name}.py", own_setup + sections[rule][title] + CALLS[rule])
            save(f"test_{name}.py", f"def test_{name}():\n    import {name}")
    run = run_pytest(tmp_path, *OPTION)

    def result_of(name):
        if f"test_{name}" not in run.passed:
            return "Fails"
        return "Listed" if f"{name}.py:" in run.summary else "Missed"

    wrong, right = (
        {rule: result_of(f"{title}{number}") for number, rule in enumerate(rules)}
        for title in ("Wrong", "Right")
    )
    assert wrong == {rule: result for rule, _, result, _ in ROW.findall(PAGE)}
    assert right == dict.fromkeys(rules, "Missed") | {COUNTING: "Listed"}
    assert len(re.findall(r"Right\d+\.py:", run.summary)) == 1
    for rule, link, result, remark in ROW.findall(PAGE):
        if result == "Fails" and remark != ", as in any run":
            assert f"See saferetry's docs/{link}" in run.failures[f"test_Wrong{rules.index(rule)}"]


@pytest.fixture
def example(save):
    for name, source in EXAMPLE.items():
        save(name, source)


@pytest.mark.usefixtures("example")
def test_the_output_in_the_manual_is_real(tmp_path):
    output = run_pytest(tmp_path, *OPTION).output
    (shown,) = (text for _, _, text in BLOCK.findall(PAGE) if "shop.py:" in text)
    assert shown in output, output


@pytest.mark.usefixtures("example")
def test_without_the_option_the_example_passes_and_nothing_is_loaded(save, tmp_path):
    check = (
        "import sys\ndef test_modules():\n"
        "    assert 'saferetry._tools.rerun_plugin' not in sys.modules"
    )
    save("test_then_modules.py", check)
    run = run_pytest(tmp_path, "-p", "saferetry.pytest_plugin")
    assert (len(run.passed), run.failures, run.summary) == (3, {}, "")
