"""A session that a handler passes to a thread must not write outside the transaction."""

from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, copy_context

import pytest

from saferetry.errors import TransactionUsageError
from tests.support.service import sync_only


@sync_only
async def test_session_needs_the_handlers_context(service):
    @service.app.once(key="key", same=())
    def handle(key, make_context):
        with service.client.start_session() as session, ThreadPoolExecutor(1) as pool:
            pool.submit(make_context().run, service.db.c.insert_one, {"_id": key}, session=session)

    with pytest.raises(TransactionUsageError, match="copy_context"):
        handle("without", Context)
    handle("with", copy_context)
    assert service.stored() == ["with"]
