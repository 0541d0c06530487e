"""A value that a handler has encrypted can be decrypted, whatever became of earlier attempts."""

from contextlib import suppress

import pytest
from pymongo.errors import EncryptionError

import saferetry
from saferetry.testing import deliver_twice, feed_async, make_message
from tests.support import fail_command
from tests.support.driving import done
from tests.support.encryption import ALGORITHM, VAULT, auto_encryption, client_encryption
from tests.support.handlers import HandlerError

pytestmark = [pytest.mark.extended, pytest.mark.both_runners]

LOOKUPS = ["get_key_by_alt_name", "find_one", "count_documents", "get_keys"]


class Customers:
    """Stores each customer's name, encrypted with a data key that is created on first use."""

    def __init__(self, db, lookup="get_key_by_alt_name", vault_client=None):
        self.db = db
        self.lookup = lookup
        self.encryption = client_encryption(vault_client or db.client, db.name)

    async def has_key(self, name):
        if self.lookup == "get_key_by_alt_name":
            return await done(self.encryption.get_key_by_alt_name(name))
        if self.lookup == "get_keys":
            keys = await done(self.encryption.get_keys().batch_size(2).to_list())
            return any(name in key["keyAltNames"] for key in keys)
        return await done(getattr(self.db[VAULT], self.lookup)({"keyAltNames": name}))

    async def create_key(self, *names):
        return await done(self.encryption.create_data_key("local", key_alt_names=names or None))

    async def store(self, name):
        if not await self.has_key(name):
            await self.create_key(name)
        secret = await done(self.encryption.encrypt(name, ALGORITHM, key_alt_name=name))
        await done(self.db.c.insert_one({"secret": secret}))


def create_collections(db):
    db.create_collection("c")
    db[VAULT].create_index(
        "keyAltNames", unique=True, partialFilterExpression={"keyAltNames": {"$exists": True}}
    )


def decrypted(db):
    """Return the stored values, as a process reads them that has no key in its cache."""
    with client_encryption(db.client, db.name) as fresh:
        return sorted(fresh.decrypt(document["secret"]) for document in db.c.find())


def conflict_once(service, command):
    admin = service.plain_db.client
    labels = ["TransientTransactionError"]
    return fail_command(
        admin,
        app_name=service.app.name,
        commands=[command],
        times=1,
        errorCode=112,
        errorLabels=labels,
    )


@pytest.fixture
def customers(service):
    create_collections(service.plain_db)
    return Customers(service.db)


@pytest.mark.parametrize("lookup", LOOKUPS[:2])
async def test_rerun_encrypts_with_the_key_that_it_commits(
    service, customers, replay_disabled, lookup
):
    customers.lookup = lookup

    @service.once()
    async def handle(key):
        await customers.store("ann")

    with conflict_once(service, "commitTransaction"):
        await done(handle("k"))
    assert (service.runs, decrypted(service.plain_db)) == (2, ["ann"])


async def test_replay_neither_repeats_nor_loses_a_new_key(service, customers):
    @service.once()
    async def handle(key):
        await customers.store("ann")

    with conflict_once(service, "commitTransaction"):
        await done(handle("k"))
    assert service.log.sends("commitTransaction") == 2
    assert (service.runs, decrypted(service.plain_db)) == (1, ["ann"])


@pytest.mark.parametrize("buffer_writes", [False, True])
def test_divided_batch_encrypts_with_the_keys_that_it_commits(
    shop, whole_batches, buffer_writes, api, request
):
    if not buffer_writes:  # or the failing message would be undone alone
        request.getfixturevalue("replay_disabled")
    create_collections(shop.db)
    app = shop.app(client=saferetry.AsyncMongoClient if api.is_async else saferetry.MongoClient)
    customers = Customers(app.client[shop.db.name])
    seen = []

    @app.topic(shop.name, dead_letters=shop.dead, max_batch_size=20, buffer_writes=buffer_writes)
    @api.function
    async def handle(message):
        name = message.value().decode()
        seen.append(name)
        await customers.store(name)
        if name == "bad":
            raise HandlerError

    good = sorted(2 * ["ann", "bob", "cy", "dee", "eve"])
    shop.produce([*good, "bad"])
    shop.consume(app)
    assert seen.count("eve") > 2
    assert decrypted(shop.db) == good


async def test_message_that_is_undone_alone_takes_only_its_own_key_with_it(
    service, customers, whole_batches
):
    seen = []

    @service.app.topic("customers", max_batch_size=20, dead_letters="dead")
    @service.api.function
    async def handle(message):
        seen.append(message.value().decode())
        await customers.store(seen[-1])
        if seen == ["ann", "bob", "cy"]:
            raise HandlerError

    assert await feed_async(service.app, "customers", b"ann", b"bob", b"cy", b"ann") == []
    assert seen == ["ann", "bob", "cy", "cy", "ann"]
    assert decrypted(service.plain_db) == ["ann", "ann", "bob", "cy"]
    assert sorted(service.stored("keyAltNames", VAULT)) == [["ann"], ["bob"], ["cy"]]


@pytest.mark.parametrize("lookup", LOOKUPS)
async def test_messages_of_one_batch_share_a_new_key(service, customers, lookup):
    customers.lookup = lookup
    names = ["ann", "ann", "bob", "cy", "cy"]

    @service.once(None)
    async def handle(batch):
        for message in batch:
            await customers.store(message.value().decode())

    await done(handle([make_message(name.encode(), offset=n) for n, name in enumerate(names)]))
    assert (service.runs, decrypted(service.plain_db)) == (1, names)
    assert sum("startTransaction" in each for each in service.log.commands()) == 1


async def test_vault_may_have_a_client_of_its_own(service, api, mongod, replay_disabled):
    customers = Customers(service.db, vault_client=api.plain_client(mongod.uri))

    @service.once()
    async def handle(key):
        await customers.store("ann")

    with conflict_once(service, "commitTransaction"):
        await done(handle("k"))
    assert (service.runs, decrypted(service.plain_db)) == (2, ["ann"])


def warnings_of_lasting_key(caplog):
    return [each for each in caplog.messages if "key vault has its own client" in each]


@pytest.mark.parametrize("has_own_client", [True, False])
async def test_rollback_warns_of_a_key_that_it_cannot_remove(
    service, customers, api, mongod, replay_disabled, caplog, *, has_own_client
):
    if has_own_client:
        customers = Customers(service.db, vault_client=api.plain_client(mongod.uri))

    @service.once("name")
    async def sign_up(name):
        if not await customers.has_key(name):
            await customers.store(name)

    await done(sign_up("ann"))
    assert warnings_of_lasting_key(caplog) == []
    with conflict_once(service, "commitTransaction"):
        await done(sign_up("bob"))
    if has_own_client:
        [warning] = warnings_of_lasting_key(caplog)
        assert "sign_up" in warning
        assert "whether or not the key exists" in warning
        assert "bob" not in warning
    else:
        assert warnings_of_lasting_key(caplog) == []


@pytest.mark.parametrize(("creator", "warnings"), [("nested", 1), ("enclosing", 0)])
async def test_failed_nested_call_warns_only_of_its_own_key(
    service, api, mongod, caplog, *, creator, warnings
):
    customers = Customers(service.db, vault_client=api.plain_client(mongod.uri))

    @service.once()
    async def sign_up(key):
        if creator == "nested":
            await customers.create_key("ann")
        raise HandlerError

    @service.once()
    async def handle(key):
        if creator == "enclosing":
            await customers.create_key("ann")
        with suppress(HandlerError):
            await done(sign_up(key))

    await done(handle("k"))
    assert len(warnings_of_lasting_key(caplog)) == warnings


async def test_deliver_twice_finds_a_write_that_depends_on_a_lasting_key(service, api, mongod):
    customers = Customers(service.db, vault_client=api.plain_client(mongod.uri))

    @service.once("name")
    async def sign_up(name, *, only_if_new):
        if not (only_if_new and await customers.has_key(name)):
            await customers.store(name)

    await done(deliver_twice(sign_up, "ann", only_if_new=False))
    with pytest.raises(AssertionError, match="when it ran again after a rollback"):
        await done(deliver_twice(sign_up, "bob", only_if_new=True))


async def test_automatic_decryption_finds_a_new_key_of_such_a_vault(service, api, mongod):
    service.client_options["auto_encryption_opts"] = auto_encryption(service.db.name)
    service.connect()
    customers = Customers(service.db, vault_client=api.plain_client(mongod.uri))

    @service.once()
    async def handle(key):
        await customers.store("ann")
        return (await done(service.db.c.find_one()))["secret"]

    assert await done(handle("k")) == "ann"


async def test_deleted_key_is_gone_for_the_handler_and_back_after_its_failure(service, customers):
    key_id = await customers.create_key("ann")
    await customers.store("ann")

    @service.once()
    async def handle(key):
        await done(customers.encryption.delete_key(key_id))
        assert not await customers.has_key("ann")
        raise HandlerError

    with pytest.raises(HandlerError):
        await done(handle("k"))
    assert decrypted(service.plain_db) == ["ann"]


async def test_key_can_be_created_after_another_was_deleted(service, customers):
    key_id = await customers.create_key("ann")

    @service.once()
    async def handle(key):
        await done(customers.encryption.delete_key(key_id))
        await customers.store("bob")

    await done(handle("k"))
    assert service.stored("keyAltNames", VAULT) == [["bob"]]
    assert decrypted(service.plain_db) == ["bob"]


async def test_name_can_move_to_a_new_key(service, customers):
    old_id = await customers.create_key("ann")
    await done(customers.encryption.encrypt("cached", ALGORITHM, key_alt_name="ann"))

    @service.once()
    async def handle(key):
        await done(customers.encryption.delete_key(old_id))
        await customers.store("ann")
        with saferetry.outside_transaction():  # as another thread might, which sees the old key
            await done(customers.encryption.encrypt("query", ALGORITHM, key_alt_name="ann"))

    await done(handle("k"))
    await customers.store("ann")
    assert old_id not in service.stored(collection=VAULT)
    assert decrypted(service.plain_db) == ["ann", "ann"]


async def test_rerun_repeats_the_writes_that_go_with_a_new_key(service, customers, replay_disabled):
    @service.once()
    async def handle(key):
        if not await customers.has_key("ann"):
            await customers.store("ann")

    with conflict_once(service, "commitTransaction"):
        await done(handle("k"))
    assert (service.runs, decrypted(service.plain_db)) == (2, ["ann"])


async def test_key_of_a_failed_handler_is_not_used_afterwards(service, customers):
    @service.once()
    async def handle(key):
        await customers.store("ann")
        raise HandlerError

    with pytest.raises(HandlerError):
        await done(handle("k"))
    await customers.store("ann")
    assert decrypted(service.plain_db) == ["ann"]


async def test_key_of_a_failed_nested_call_is_not_used_afterwards(service, customers):
    @service.once()
    async def sign_up(key):
        await customers.store("ann")
        raise HandlerError

    @service.once()
    async def handle(key):
        with suppress(HandlerError):
            await done(sign_up(key))
        await done(customers.encryption.encrypt("ann", ALGORITHM, key_alt_name="ann"))

    with pytest.raises(EncryptionError, match="not all keys"):
        await done(handle("k"))


async def test_call_that_only_creates_a_key_is_not_repeated(service, customers):
    @service.once()
    async def handle(key):
        await customers.create_key()

    for _ in range(2):
        await done(handle("k"))
    assert len(service.stored(collection=VAULT)) == 1
