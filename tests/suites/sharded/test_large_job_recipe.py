"""The manual's large job changes each price once through mongos, whatever the shard key."""

import pytest

from tests.project.price_job import KILLS, PLAIN, PRICE, PRODUCTS, RISE, Job, ids_of_many_types

pytestmark = pytest.mark.slow  # keeps a sharded cluster busy, or waits for it

ONCE = {PRICE + RISE: PRODUCTS}


@pytest.fixture
def job(tmp_path, admin, database_name, proxy, login):
    return Job(tmp_path, admin[database_name], proxy(), **login)


@pytest.fixture
def hashed(job, cluster):
    cluster.admin.admin.command("shardCollection", job.products.full_name, key={"_id": "hashed"})
    cluster.disable_balancing(job.products.full_name)


@pytest.mark.usefixtures("hashed")
@pytest.mark.parametrize("kill", KILLS)
def test_a_killed_job_resumes(job, cluster, database_name, kill):
    job.stock()
    job.kill_at(*KILLS[kill])
    job.run()
    assert job.prices() == ONCE
    assert all(shard[database_name].products.find_one() for shard in cluster.shard_admins.values())


@pytest.mark.usefixtures("hashed")
@pytest.mark.parametrize(
    "disturb", [Job.run_with_lost_replies, Job.run_with_overtaking_copy, Job.race]
)
@pytest.mark.parametrize("is_control", [False, True], ids=["recipe", "plain"])
def test_only_the_recipe_survives_lost_replies_and_other_copies(job, disturb, is_control):
    if is_control:
        job.use(PLAIN)
    job.stock()
    disturb(job)
    assert min(job.prices()) > PRICE + RISE if is_control else job.prices() == ONCE


def test_ids_of_many_types_under_another_shard_key(job, shard):
    shard("products")
    job.stock(ids := ids_of_many_types())
    job.kill_at(*KILLS["a range's commit"])
    job.run()
    assert job.prices() == {PRICE + RISE: len(ids)}


def test_an_id_that_both_shards_have_belongs_to_one_range(job, shard):
    shard("products")
    twins = [{"_id": number, "k": k, "cents": PRICE} for number in range(1500) for k in (0, 100)]
    job.products.insert_many([{"_id": -1, "k": 0, "cents": PRICE}, *twins])
    job.run()
    assert job.prices() == {PRICE + RISE: 3001}
