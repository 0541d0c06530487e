"""Helpers for the tests of timers under `drain`."""

from tests.support.driving import done


def timer(shop, **options):
    """Turn a coroutine function into a sync or async timer."""
    return lambda work: shop.app.timer(**options)(shop.api.function(work))


async def counts(shop):
    """Return those counts of the app's backlog that are not 0."""
    backlog = await done(shop.app.backlog())
    return {kind: count for kind, count in backlog.items() if count and kind != "oldest"}
