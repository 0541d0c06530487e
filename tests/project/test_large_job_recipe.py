"""The manual's large job changes each price once. `suites/sharded/` runs it through mongos."""

import pytest

from tests.project.price_job import (
    KILLS,
    PLAIN,
    PRICE,
    PRODUCTS,
    RECIPE,
    RISE,
    Job,
    edited,
    ids_of_many_types,
)

ONCE = {PRICE + RISE: PRODUCTS}
TWICE = {PRICE + 2 * RISE: PRODUCTS}
with_control = pytest.mark.parametrize(
    ("source", "prices"), [(RECIPE, ONCE), (PLAIN, TWICE)], ids=["recipe", "plain"]
)


@pytest.fixture
def job(tmp_path, admin, database_name, proxy):
    return Job(tmp_path, admin[database_name], proxy())


@pytest.mark.parametrize("kill", KILLS)
def test_a_killed_job_resumes_and_reports_its_progress(job, kill):
    job.stock()
    job.kill_at(*KILLS[kill])
    assert job.run() == [f"{number} of 5 ranges done" for number in range(1, 6)]
    assert job.prices() == ONCE


@pytest.mark.extended
def test_a_killed_update_many_is_applied_twice(job):
    job.use(PLAIN)
    job.stock()
    job.kill_at("update", 0)
    job.run()
    assert job.prices() == TWICE


@pytest.mark.extended
@pytest.mark.parametrize(
    ("source", "price"),
    [(RECIPE, PRICE + RISE), (PLAIN, PRICE + 3 * RISE)],
    ids=["recipe", "plain"],
)
def test_lost_replies(job, source, price):
    job.use(source)
    job.stock()
    job.run_with_lost_replies()
    assert job.prices() == {price: PRODUCTS}


@pytest.mark.slow  # the second copy waits for the first one's locks
@with_control
def test_a_second_copy_overtakes_the_first(job, source, prices):
    job.use(source)
    job.stock()
    job.run_with_overtaking_copy()
    assert job.prices() == prices


@pytest.mark.extended
@with_control
def test_two_copies_start_at_once(job, source, prices):
    job.use(source)
    job.stock()
    job.race(2)
    assert job.prices() == prices


def resume_after_changes(job):
    """Kill the job after two ranges, which end at 19,990. Change products, and run it again."""
    job.stock()
    job.kill_at(*KILLS["a range's commit"])
    job.products.delete_many({"_id": {"$lt": 3000}})
    job.products.delete_one({"_id": 29_990})  # the end of the third range
    job.stock([19_985, 19_995, 10**6])
    return job.attempt()


def test_the_ranges_stay_the_same_although_products_come_and_go(job):
    status, _, errors = resume_after_changes(job)
    assert status == 0, errors
    assert job.products.distinct("_id", {"cents": PRICE}) == [19_985, 10**6]
    assert job.prices() == {PRICE: 2, PRICE + RISE: PRODUCTS - 300}


@pytest.mark.extended
def test_with_a_new_plan_in_each_run_the_job_cannot_resume(job):
    scan = '[each[-1]["_id"] for each in batched(products.find().sort("_id"), 1000)]'
    job.use(edited('jobs.find_one(job)["ends"]', scan))
    _, _, errors = resume_after_changes(job)
    assert "KeyReusedError" in errors


@pytest.mark.slow
def test_the_unfinished_part_is_divided_at_a_busy_range(job, monkeypatch):
    job.stock(range(2100))

    def progress_until_conflict():
        # An open transaction stands for a busy writer, whose conflicts would depend on the timing.
        # Each run has its own, because the server aborts one after a minute.
        with job.products.database.client.start_session() as session, session.start_transaction():
            job.products.update_one({"_id": 2090}, {"$inc": {"views": 1}}, session=session)
            _, output, errors = job.attempt()
        assert "WriteConflict" in errors
        return output.splitlines()[-1]

    with monkeypatch.context() as impatient:
        impatient.setenv("SAFERETRY_HANDLER_RETRY_MS", "3000")
        assert progress_until_conflict() == "2 of 3 ranges done"
        job.divide()
        job.divide()
        assert progress_until_conflict() == "6 of 7 ranges done"
    assert job.run()[-1] == "7 of 7 ranges done"
    assert job.prices() == {PRICE + RISE: 2100}


@pytest.mark.extended
def test_a_job_that_was_killed_before_it_printed_its_progress_can_be_divided(job):
    job.stock(range(2100))
    job.kill_at(*KILLS["a range's commit"])
    job.divide()
    assert job.run()[-1] == "7 of 7 ranges done"
    assert job.prices() == {PRICE + RISE: 2100}


@pytest.mark.extended
def test_dividing_adds_no_products_beyond_the_last_range(job):
    job.stock(range(2100))
    job.kill_at(*KILLS["a range's commit"])
    job.stock([10**6])
    for _ in "unfinished", "finished":
        job.divide()
        job.run()
        assert job.prices() == {PRICE + RISE: 2100, PRICE: 1}


@pytest.mark.extended
def test_a_name_is_used_once_and_for_ever(job):
    job.stock()
    job.run("spring", RISE)
    job.run("spring", RISE)
    _, _, errors = job.attempt("spring", RISE + 1)
    assert "KeyReusedError" in errors
    assert job.prices() == ONCE
    job.run("autumn", RISE)
    assert job.prices() == TWICE
    records = job.products.database.saferetry_records
    assert records.count_documents({}) == 12
    assert records.count_documents({"expires": {"$exists": True}}) == 0


@pytest.mark.extended
def test_a_finished_job_leaves_later_products_alone_even_if_there_were_none(job):
    assert job.run() == []
    job.stock()
    assert job.run() == []
    assert job.prices() == {PRICE: PRODUCTS}


@pytest.mark.extended
def test_a_range_that_was_empty_stays_finished(job):
    job.stock()
    job.kill_at(*KILLS["the plan's commit"])
    job.products.delete_many({})
    job.run()
    job.stock()
    job.run()
    assert job.prices() == {PRICE: PRODUCTS}


@pytest.mark.extended
@pytest.mark.parametrize(
    "options",
    ["", "&uuidRepresentation=standard&tz_aware=true", "&uuidRepresentation=javaLegacy"],
    ids=["default", "standard", "legacy"],
)
def test_ids_of_many_types(job, options):
    job.use(edited("=10000", f"=10000{options}"))
    job.stock(ids := ids_of_many_types())
    job.kill_at(*KILLS["a range's commit"])
    job.run()
    job.run()
    assert job.prices() == {PRICE + RISE: len(ids)}


@pytest.mark.extended
def test_without_expr_the_ranges_miss_ids_of_other_types(job):
    job.use(edited('{"$expr": {"$and": bounds}}', '{"_id": {"$gt": after, "$lte": last}}'))
    job.stock(ids_of_many_types())
    job.run()
    assert PRICE in job.prices()


@pytest.mark.extended
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"collation": {"locale": "en", "numericOrdering": True}},
        {"clusteredIndex": {"key": {"_id": 1}, "unique": True}},
    ],
    ids=["ordinary", "collation", "clustered"],
)
def test_each_range_reads_only_its_own_products(job, options):
    database = job.products.database
    database.create_collection("products", **options)
    job.stock(f"{'aB'[number % 2]}-{number}" for number in range(PRODUCTS))
    database.command("profile", 2)
    job.run()
    database.command("profile", 0)
    updates = database.system.profile.find({"op": "update", "ns": job.products.full_name})
    examined = [each["docsExamined"] for each in updates]
    assert len(examined) == 5
    if "clusteredIndex" in options and database.client.server_info()["versionArray"] < [7]:
        assert min(examined) == PRODUCTS  # the manual's exception
    else:
        assert max(examined) <= 1002  # a clustered collection also reads the neighbours
    assert job.prices() == ONCE


@pytest.mark.slow
def test_the_scan_may_outlast_the_retry_budget(job, monkeypatch):
    monkeypatch.setenv("SAFERETRY_HANDLER_RETRY_MS", "3000")
    job.stock()
    job.proxy.arm(command="getMore", mode="delay_reply", delay=4)
    job.run()
    assert job.prices() == ONCE
