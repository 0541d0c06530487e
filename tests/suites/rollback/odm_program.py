"""Updates one document through an ODM, as in `python odm_program.py django URI DATABASE`.

It runs in a process of its own, because Django's settings are global. It prints "ready" once the
ODM is set up. For each line of its input it then makes one call, under a loop that retries every
error, and prints the number of tries.
"""

import sys
import uuid

import tenacity

import saferetry


def with_django(uri, database):
    import django  # noqa: PLC0415 - the other program does without it
    from django.conf import settings  # noqa: PLC0415
    from django.db import models  # noqa: PLC0415
    from django.db.models import F  # noqa: PLC0415

    engine = {"ENGINE": "saferetry.integrations.django", "HOST": uri, "NAME": database}
    settings.configure(DATABASES={"default": engine})
    django.setup()

    class Order(models.Model):
        id = models.IntegerField(primary_key=True, db_column="_id")
        n = models.IntegerField()

        class Meta:
            app_label = "shop"
            db_table = "orders"

    def save():
        order = Order.objects.get(pk=1)
        order.n = F("n") + 1
        order.save()

    return {
        "increment": lambda: Order.objects.filter(pk=1).update(n=F("n") + 1),
        "increment if": lambda: Order.objects.filter(pk=1, n__gte=0).update(n=F("n") + 1),
        "save": save,
    }


def with_mongoengine(uri, database):
    import mongoengine  # noqa: PLC0415 - the other program does without it

    mongoengine.connect(
        database, host=uri, mongo_client_class=saferetry.MongoClient, uuidRepresentation="standard"
    )

    class Order(mongoengine.Document):
        id = mongoengine.IntField(primary_key=True)
        n = mongoengine.IntField()
        log = mongoengine.ListField()
        meta = {"collection": "orders"}  # noqa: RUF012 - mongoengine's convention

    def move_to_end():
        Order.objects(id=1).update(pull__log="first")
        Order.objects(id=1).update(push__log="first")

    return {
        "increment": lambda: Order.objects(id=1).update(inc__n=1),
        "push": lambda: Order.objects(id=1).update(push__log=uuid.uuid4().hex),
        "move to end": move_to_end,
    }


def main(odm, uri, database):
    calls = {"django": with_django, "mongoengine": with_mongoengine}[odm](uri, database)
    print("ready", flush=True)
    for line in sys.stdin:
        retrying = tenacity.Retrying(stop=tenacity.stop_after_attempt(3), reraise=True)
        retrying(calls[line.strip()])
        print(retrying.statistics["attempt_number"], flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
