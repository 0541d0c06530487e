"""A handler that is defined inside a view does not keep the view's requests alive."""

import weakref

import pytest

from tests.support.service import sync_only


class Request:
    def __init__(self, order):
        self.order = order


@pytest.mark.usefixtures("without_cycle_collector")
@sync_only
async def test_only_the_latest_definition_is_kept(service):
    def view(request):
        @service.app.once(key="key")
        def place(key):
            service.db.c.insert_one({"_id": request.order})

        place(request.order)
        return weakref.ref(request)

    requests = [view(Request(order)) for order in range(5)]
    assert service.stored() == [0, 1, 2, 3, 4]
    assert [request() for request in requests[:-1]] == [None] * 4
