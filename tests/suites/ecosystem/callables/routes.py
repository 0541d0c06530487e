"""The ways in which libraries hold, copy or send a callable. Each calls it with one argument."""

import copy
import functools
import inspect
import pickle
import types
import weakref
from concurrent.futures import ProcessPoolExecutor

import blinker
import cloudpickle
import dask
import dill
import joblib
from dask.multiprocessing import get_context
from django.dispatch import Signal


def by_serializer(library):
    return lambda target, job: library.loads(library.dumps(target))(job)


def by_weak_reference(target, job):
    reference = (weakref.WeakMethod if inspect.ismethod(target) else weakref.ref)(target)
    reference()(job)


def parts_of(target):
    return (target.__func__, target.__self__) if inspect.ismethod(target) else (target,)


def by_function(target, job):
    function, *owner = parts_of(target)
    function(*owner, job)


def by_rebinding(bind):
    return lambda target, job: (bind(*parts_of(target)) if inspect.ismethod(target) else target)(
        job
    )


def by_partialmethod(target, job):
    function, *owner = parts_of(target)
    method = functools.partialmethod(function if owner else staticmethod(function), job)
    instance = owner[0] if owner else object()
    method.__get__(instance, type(instance))()


def by_named_partial(target, job):
    """A wrapper that has taken over the handler's attributes, as scikit-learn's does."""
    by_serializer(pickle)(functools.update_wrapper(functools.partial(target), target), job)


def by_joblib(backend):
    def call(target, job):
        joblib.Parallel(2, backend=backend)([joblib.delayed(target)(job)])

    return call


@functools.cache
def process_pool():
    return ProcessPoolExecutor(1, mp_context=get_context())


def by_dask(scheduler):
    def call(target, job):
        pool = process_pool() if scheduler == "processes" else None
        dask.delayed(target)(job).compute(scheduler=scheduler, pool=pool)

    return call


def by_blinker(target, job):
    signal = blinker.Signal()
    signal.connect(target)
    assert len(signal.send(job)) == 1
    signal.disconnect(target)
    assert not signal.receivers


def by_django(target, job):
    signal = Signal()
    signal.connect(target)
    assert len(signal.send(None, job=job)) == 1
    assert signal.disconnect(target)


ROUTES = {
    "pickle": by_serializer(pickle),
    "cloudpickle": by_serializer(cloudpickle),
    "dill": by_serializer(dill),
    "deepcopy": lambda target, job: copy.deepcopy(target)(job),
    "weak reference": by_weak_reference,
    "__func__": by_function,
    "__func__.__get__": by_rebinding(lambda function, owner: function.__get__(owner)),
    "MethodType": by_rebinding(types.MethodType),
    "partial": lambda target, job: functools.partial(target, job)(),
    "named partial": by_named_partial,
    "partialmethod": by_partialmethod,
    "joblib's threads": by_joblib("threading"),
    "joblib's processes": by_joblib("loky"),
    "Dask's threads": by_dask("threads"),
    "Dask's processes": by_dask("processes"),
    "blinker": by_blinker,
    "Django's signals": by_django,
}
