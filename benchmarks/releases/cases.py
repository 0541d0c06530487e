"""The rows of the comparison: a program, its input, and the size of a round."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass

from benchmarks.releases import inputs, programs
from benchmarks.releases.programs import BATCH_SIZE, Round, Setting


@dataclass(frozen=True)
class Case:
    """A program with its input. A round of `operations` takes about a tenth of a second."""

    open: Callable[[Setting], AbstractContextManager[Round]]
    operations: int
    needs_kafka: bool


def _case(operations: int, program: Callable, *arguments: object, **options: object) -> Case:
    return Case(
        lambda setting: program(setting, *arguments, **options),
        operations,
        needs_kafka=program in (programs.consume, programs.consume_events),
    )


def _events(operations: int, order: inputs.Order, **options: object) -> Case:
    return _case(operations, programs.consume_events, order, **options)


_INCREMENT = {"$inc": {"sold": 1}}
_SMALL = inputs.order_model(2)
_MEDIUM = inputs.order_model(50)  # 3.5 KB of JSON
_LARGE = inputs.order_model(200)
_TRIP = inputs.trip(100)
_PATHS = ("argument.order.customer", "argument.order.total")
_WHOLE = ("argument",)

CASES = {
    "update_many: $inc of ten documents": _case(30, programs.update_many, {"shelf": 3}, _INCREMENT),
    "update_many: $inc by _id": _case(40, programs.update_many, {"_id": 7}, _INCREMENT),
    "update_many: Django's F() by _id": _case(
        40, programs.update_many, {"_id": 7}, inputs.django_increment()
    ),
    "update_many: Django's save of 10 fields": _case(
        60, programs.update_many, {"_id": 7}, inputs.django_save(10)
    ),
    "update_many: Django's save of 100 fields": _case(
        40, programs.update_many, {"_id": 7}, inputs.django_save(100)
    ),
    "result: small dict": _case(15, programs.return_result, inputs.receipt()),
    "result: 1,000 plain rows": _case(6, programs.return_result, inputs.plain_rows(1_000)),
    "result: 1,000 rows with tuples and times": _case(
        3, programs.return_result, inputs.rows(1_000)
    ),
    "result: model of 2 lines": _case(15, programs.return_result, _SMALL),
    "result: model of 200 lines": _case(6, programs.return_result, _LARGE),
    "once: keep_days": _case(15, programs.call_with_event, _SMALL, keep_days=3),
    "once: two paths in same": _case(15, programs.call_with_event, _SMALL, same=_PATHS),
    "once: a path to 200 lines in same": _case(
        10, programs.call_with_event, _LARGE, same=("argument.order.lines",)
    ),
    "callbacks: none": _case(15, programs.count_on_commit, 0),
    "callbacks: one": _case(15, programs.count_on_commit, 1),
    "callbacks: 1,000": _case(6, programs.count_on_commit, 1_000),
    "publish: model of 2 lines": _case(12, programs.publish, _SMALL),
    "publish: model of 200 lines": _case(8, programs.publish, _LARGE),
    "publish: dataclass of 2 lines": _case(12, programs.publish, inputs.order_dataclass(2)),
    "publish: dataclass of 200 lines": _case(8, programs.publish, inputs.order_dataclass(200)),
    "publish: dict of 2 lines": _case(12, programs.publish, inputs.order_dict(2)),
    "publish: dict of 200 lines": _case(8, programs.publish, inputs.order_dict(200)),
    "record a call: small dict": _case(12, programs.record_call, inputs.receipt()),
    "record a call: model of 200 lines": _case(6, programs.record_call, _LARGE),
    "make a call: small dict": _case(15, programs.make_calls, inputs.receipt()),
    "make a call: model of 200 lines": _case(6, programs.make_calls, _LARGE),
    "topic: untyped": _case(25, programs.consume, _SMALL, is_typed=False),
    "topic: model of 2 lines": _case(25, programs.consume, _SMALL),
    "topic: model of 200 lines": _case(20, programs.consume, _LARGE),
    "topic: Decimal and 100 floats": _case(25, programs.consume, _TRIP),
    "batch: model of 2 lines": _case(4 * BATCH_SIZE, programs.consume, _SMALL, batch=True),
    "batch: model of 200 lines": _case(100, programs.consume, _LARGE, batch=True),
    "batch: Decimal and 100 floats": _case(2 * BATCH_SIZE, programs.consume, _TRIP, batch=True),
    "shared: 100 messages": _events(100, _SMALL, max_batch_size=100),
    "shared: one of 100 fails": _events(100, _SMALL, max_batch_size=100, has_failure=True),
    "keyed: two paths": _events(25, _SMALL, same=_PATHS),
    "keyed: all of 50 lines": _events(20, _MEDIUM, same=_WHOLE),
    "keyed, shared: two paths": _events(100, _SMALL, same=_PATHS, max_batch_size=100),
    "keyed, shared: all of 50 lines": _events(100, _MEDIUM, same=_WHOLE, max_batch_size=100),
    "keyed, shared: one of 100 fails": _events(
        100, _SMALL, same=_PATHS, max_batch_size=100, has_failure=True
    ),
    "keyed, buffered: two paths": _events(BATCH_SIZE, _SMALL, same=_PATHS, buffer_writes=True),
    "keyed, buffered: all of 50 lines": _events(200, _MEDIUM, same=_WHOLE, buffer_writes=True),
    "keyed, batch: header": _events(
        2 * BATCH_SIZE, _SMALL, same=(), key_in_header=True, batch=True
    ),
    "keyed, batch: two paths": _events(2 * BATCH_SIZE, _SMALL, same=_PATHS, batch=True),
    "keyed, batch: all of 50 lines": _events(200, _MEDIUM, same=_WHOLE, batch=True),
}
