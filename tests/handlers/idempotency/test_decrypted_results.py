"""A result that holds an automatically decrypted value is stored encrypted with its key."""

import dataclasses
import datetime as dt
import uuid

import bson
import pytest
from bson import Binary
from pydantic import BaseModel, SecretStr
from pymongo.encryption import Algorithm
from pymongo.errors import EncryptionError

import saferetry
from saferetry._values import decrypted
from saferetry._values.decrypted import DecryptedValues
from tests.support.driving import done
from tests.support.encryption import VAULT, auto_encryption, client_encryption

pytestmark = [pytest.mark.extended, pytest.mark.both_runners]

SSN = "078-05-1120"
BORN = dt.datetime.fromisoformat("1985-03-02T08:30")
CARD = uuid.UUID("0b5f6f1e-8c0d-4f0e-9a57-3d2b1c4e5f60")
RANDOM = Algorithm.AEAD_AES_256_CBC_HMAC_SHA_512_Random


class Clinic:
    """A service whose client decrypts automatically. Each patient has a data key."""

    def __init__(self, service):
        self.service = service
        self.keys = {}
        self.restart()

    def restart(self, **options):
        """Give the app a client with an empty cache of keys."""
        opts = auto_encryption(self.service.plain_db.name, **options)
        self.service.client_options["auto_encryption_opts"] = opts
        self.service.connect()

    def admit(self, name, options=None, /, **secrets):
        db = self.service.plain_db
        with client_encryption(db.client, db.name) as encryption:
            key = self.keys[name] = encryption.create_data_key("local")
            options = options or {"algorithm": RANDOM}
            fields = {
                field: encryption.encrypt(value, key_id=key, **options)
                for field, value in secrets.items()
            }
        db.patients.insert_one({"_id": name, "ward": "cardiology", **fields})

    async def read(self, name):
        return await done(self.service.db.patients.find_one(name))

    def keys_of_records(self):
        """Return for each record whose key has encrypted its result, or None if it is in clear."""
        owners = {bytes(key): name for name, key in self.keys.items()}
        results = [record["result"] for record in self.service.records.find()]
        return [owners[each[1:17]] if isinstance(each, Binary) else None for each in results]

    def shows(self, text):
        return any(text.encode() in bson.encode(each) for each in self.service.records.find())


@pytest.fixture
def clinic(service):
    clinic = Clinic(service)
    clinic.admit(
        "ann",
        ssn=SSN,
        born=BORN,
        salary=84_500,
        card=Binary.from_uuid(CARD),
        scan=b"\xff\xd8 lungs",
        address={"lines": ["12 Elm Street"]},
        is_donor=True,
        children=1,
        blood="AB+",
        allergies="None",
        is_insured="True",
        conditions={"diabetes": True, "deleted": False},
        diagnoses=["E11", "I10"],
        visits=[1],
    )
    return clinic


@pytest.mark.parametrize(
    "result_of",
    [
        pytest.param(lambda patient: patient["ssn"], id="value"),
        pytest.param(lambda patient: {**patient, "card": None}, id="document"),
        pytest.param(lambda patient: f"SSN{patient['ssn']} is on file", id="in a text"),
        pytest.param(lambda patient: {patient["ssn"]: 1}, id="key"),
        pytest.param(lambda patient: ("ann", patient["salary"]), id="number in a tuple"),
        pytest.param(lambda patient: patient["born"], id="time"),
        pytest.param(lambda patient: patient["born"].isoformat(), id="time as text"),
        pytest.param(lambda patient: str(patient["card"].as_uuid()), id="UUID as text"),
        pytest.param(lambda patient: patient["scan"], id="bytes"),
        pytest.param(lambda patient: patient["address"]["lines"][0], id="part of a value"),
        pytest.param(lambda patient: [patient["conditions"]], id="document of booleans"),
        pytest.param(lambda patient: {"codes": patient["diagnoses"]}, id="list of short codes"),
    ],
)
async def test_result_is_encrypted_and_a_repeat_gets_it_back(service, clinic, result_of):
    @service.once()
    async def look_up(key):
        return result_of(await clinic.read("ann"))

    expected = result_of(await clinic.read("ann"))
    assert await done(look_up("k")) == expected
    assert clinic.keys_of_records() == ["ann"]
    assert not clinic.shows(SSN)
    clinic.restart()
    assert (await done(look_up("k")), service.runs) == (expected, 1)


@dataclasses.dataclass
class Card:
    ssn: str


class MaskedCard(BaseModel):
    ssn: SecretStr


@pytest.mark.parametrize("model", [Card, MaskedCard])
async def test_exact_form_of_a_model_is_encrypted_too(service, clinic, model):
    async def look_up(key) -> model:
        return model(ssn=(await clinic.read("ann"))["ssn"])

    function = service.api.function(look_up)
    function.__annotations__["return"] = model
    handler = service.app.once(key="key")(function)
    assert await done(handler("k")) == model(ssn=SSN)
    assert not clinic.shows(SSN)
    clinic.restart()
    assert await done(handler("k")) == model(ssn=SSN)


async def test_value_read_outside_the_transaction_is_encrypted(service, clinic):
    @service.once()
    async def look_up(key):
        with saferetry.outside_transaction():
            return (await clinic.read("ann"))["ssn"]

    assert await done(look_up("k")) == SSN
    assert clinic.keys_of_records() == ["ann"]


async def test_nested_result_stays_encrypted_in_each_callers_record(service, clinic):
    @service.once()
    async def look_up(key):
        return (await clinic.read("ann"))["ssn"]

    @service.once()
    async def bill(key):
        return {"ssn": await done(look_up("ann"))}

    clinic.restart(key_expiration_ms=1)  # so that the encryption must fetch the key
    assert [await done(bill(key)) for key in ("january", "february")] == [{"ssn": SSN}] * 2
    assert (clinic.keys_of_records(), service.runs) == (["ann"] * 3, 3)


async def test_result_gets_the_key_of_its_own_patient(service, clinic):
    clinic.admit("bob", ssn="219-09-9999", status="insured")
    clinic.admit("cy", ssn="457-55-5462", status="insured")

    @service.once()
    async def look_up(key):
        return (await done(service.db.patients.find().sort("_id").to_list()))[1]

    await done(look_up("k"))
    assert clinic.keys_of_records() == ["bob"]


@pytest.mark.parametrize(
    "options",
    [{"algorithm": Algorithm.UNINDEXED}, {"algorithm": Algorithm.INDEXED, "contention_factor": 0}],
    ids=["unindexed", "indexed"],
)
async def test_key_is_found_in_the_formats_of_queryable_encryption(service, clinic, options):
    clinic.admit("bob", options, ssn="219-09-9999")

    @service.once()
    async def look_up(key):
        return (await clinic.read("bob"))["ssn"]

    assert [await done(look_up("k")) for _ in range(2)] == ["219-09-9999"] * 2
    assert clinic.keys_of_records() == ["bob"]


async def test_value_in_a_text_is_found_among_others_that_begin_alike(service, clinic):
    clinic.admit("bob", ssn=SSN[:-1], note=f"{SSN} is not his")

    @service.once()
    async def look_up(key):
        patients = await done(service.db.patients.find().sort("_id").to_list())
        return f"the number is {patients[0]['ssn']}"

    await done(look_up("k"))
    assert clinic.keys_of_records() == ["ann"]


@pytest.fixture
def through_the_index(monkeypatch):
    """Search as for many values."""
    monkeypatch.setattr(decrypted, "_MAX_SCANS", 0)


@pytest.mark.usefixtures("through_the_index")
def test_notes_that_begin_alike_are_not_each_tried_at_every_sentence():
    notes = [f"Patient {number} is well. " + "Patient rests. " * number for number in range(70)]
    values = DecryptedValues()
    for note in notes:
        values.add(Binary(note.encode()), note)
    assert all(values.ciphertext_shown_by(f"<{note}>") == Binary(note.encode()) for note in notes)
    report = "\n".join(notes)
    assert sum(map(len, values._look_up(report))) < 5 * len(report)


@pytest.mark.usefixtures("through_the_index")
def test_search_for_a_long_uniform_value_is_not_quadratic():
    class Index(dict):
        characters = 0

        def get(self, prefix):
            self.characters += len(prefix)
            return super().get(prefix)

    def cost_of(blank_scan):
        values = DecryptedValues()
        values._lengths = index = Index()
        values.add(Binary(b"ciphertext"), blank_scan)
        assert values.ciphertext_shown_by({"scan": blank_scan}) == Binary(b"ciphertext")
        return index.characters

    assert cost_of(bytes(20_000)) < 6 * cost_of(bytes(5_000))


def test_large_result_is_not_walked_for_a_few_values():
    class Index(dict):
        def get(self, prefix):
            raise AssertionError("the index is asked at each position")

    values = DecryptedValues()
    values._lengths = Index()
    values.add(Binary(b"ciphertext"), SSN)
    scan = bytes(range(256)) * 100
    assert values.ciphertext_shown_by({"scan": scan}) is None
    assert values.ciphertext_shown_by({"scan": scan + SSN.encode()}) == Binary(b"ciphertext")


@pytest.mark.parametrize("max_scans", [100, 0], ids=["few values", "many values"])
@pytest.mark.parametrize(
    ("secret", "result", "is_shown"),
    [
        (2027, "2027-01-08T09:30:00Z", False),
        (1985, "1985-03-02", True),
        (4821, "4821-03-15-778", True),
        ("2027", "erased at 2027-01-08 09:30:00+00:00 by the clinic", False),
        ("4821", "2027-01-08T09:30:00.148210", False),
        (2027, 2027, True),
        (2027, "expires in 2027", True),
        (2027, "2027-01-08: the card expires in 2027", True),
        (BORN, "1985-03-02T00:00:00", True),
        ("4111111111111111", "card4111111111111111", True),
        ("4111", "4111-1111-1111-1111", True),
        ("ann-1985", "ann-1985", False),
        ("ann-1985", {"ann-1985": "erased"}, False),
        (1985, ["ann-1985"], False),
        (1985, ["ann-1985", 1985], True),
        (SSN, ["ann-1985", SSN], True),
    ],
)
def test_neither_the_key_nor_a_times_digits_are_secret(
    monkeypatch, max_scans, secret, result, is_shown
):
    monkeypatch.setattr(decrypted, "_MAX_SCANS", max_scans)
    values = DecryptedValues()
    values.add(Binary(b"ciphertext"), secret)
    assert (values.ciphertext_shown_by(result, {"ann-1985"}) is not None) is is_shown


async def test_encrypting_a_result_sends_no_command(service, clinic):
    @service.once()
    async def look_up(key, field):
        return (await clinic.read("ann"))[field]

    await done(look_up("warm-up", "ward"))
    counts = []
    for field in ("ward", "ssn"):
        service.log.clear()
        await done(look_up(field, field))
        counts.append(service.log.sends())
    assert counts[0] == counts[1] > 0
    assert clinic.keys_of_records() == [None, None, "ann"]


async def test_repeat_raises_once_the_key_is_deleted(service, clinic):
    @service.once()
    async def look_up(key):
        return (await clinic.read("ann"))["ssn"]

    await done(look_up("k"))
    service.plain_db.get_collection(VAULT, write_concern=service.records.write_concern).drop()
    clinic.restart()
    with pytest.raises(EncryptionError):
        await done(look_up("k"))
    assert service.runs == 1


@pytest.mark.parametrize(
    "result",
    [
        {"erased": True},
        {"deleted": 1},
        {"deleted": [1]},
        {"status": "erased", "blood": "AB+", "ward": "cardiology"},
        {"ticket": 1_845_007, "at": BORN.replace(hour=23)},
    ],
    ids=["boolean", "count", "list of one count", "texts", "digits by chance"],
)
async def test_erasure_can_be_repeated_without_the_key(service, clinic, result):
    @service.once()
    async def erase(key):
        patient = await clinic.read(key)
        await done(service.db.patients.delete_one({"_id": patient["_id"]}))
        vault = service.db.get_collection(VAULT, write_concern=service.records.write_concern)
        with saferetry.outside_transaction():
            await done(vault.delete_one({"_id": clinic.keys[key]}))
        return result

    clinic.restart(key_expiration_ms=1)
    assert await done(erase("ann")) == result
    clinic.restart()
    assert (await done(erase("ann")), service.runs) == (result, 1)


@dataclasses.dataclass
class Erasure:
    patient: str
    at: dt.datetime


@pytest.mark.parametrize("key", ["patient", ("ward", "patient")], ids=["plain key", "tuple"])
@pytest.mark.parametrize(
    "result",
    ["bob-17", Erasure("bob-17", BORN.replace(year=2027))],
    ids=["ID", "model with a time"],
)
async def test_erasure_may_return_its_key_and_a_time(service, clinic, key, result):
    clinic.admit("bob-17", account={"owner": "bob-17"}, card_expires=2027)

    async def erase(ward, patient) -> type(result):
        await clinic.read(patient)
        vault = service.db.get_collection(VAULT, write_concern=service.records.write_concern)
        with saferetry.outside_transaction():
            await done(vault.delete_one({"_id": clinic.keys[patient]}))
        return result

    function = service.api.function(erase)
    function.__annotations__["return"] = type(result)
    handler = service.app.once(key=key)(function)
    assert await done(handler("cardiology", "bob-17")) == result
    clinic.restart()
    assert await done(handler("cardiology", "bob-17")) == result
    assert clinic.keys_of_records() == [None]
