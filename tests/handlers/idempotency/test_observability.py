"""What idempotent calls report in events, logs, error messages and command comments."""

import logging
from contextlib import suppress
from typing import Any

import pytest
from pymongo.errors import OperationFailure

from saferetry import errors, events
from tests.support.driving import done
from tests.support.handlers import HandlerError


@pytest.mark.usefixtures("replay_disabled")
async def test_events_report_each_outcome(service):
    emitted: list[Any] = []
    stop = events.listen(emitted.append)

    @service.once()
    async def handle(key: str) -> None:
        await service.insert(key)
        await service.insert(f"{key}, second")
        if key == "bad":
            raise HandlerError

    service.proxy.arm(command="insert", skip=1)
    await done(handle("k"))
    await done(handle("k"))
    with pytest.raises(HandlerError):
        await done(handle("bad"))
    stop()
    assert [(event.kind, event.error) for event in emitted] == [
        ("again", "AutoReconnect"), ("done", None), ("skipped", None), ("failed", "HandlerError"),
    ]  # fmt: skip
    assert {(event.app, event.handler) for event in emitted} == {(service.app.name, "handle")}


@pytest.mark.usefixtures("replay_disabled")
async def test_errors_events_logs_and_comments_contain_no_user_data(service, caplog):
    caplog.set_level(logging.DEBUG, "saferetry")
    secret = "planted"
    unknown_to_bson = object()
    texts: list[object] = []
    stop = events.listen(texts.append)

    @service.once(same=("document", "fault"))
    async def handle(key: object, document: object, fault: str) -> object:
        await service.insert(f"{secret}, first, {fault}", document=document)
        await service.insert(f"{secret}, second, {fault}")
        if fault == "refused":
            await done(service.db.command({"find": secret}))
        if fault == "drop":
            with pytest.raises(OperationFailure):
                await done(service.db[secret].drop())
        return {secret: unknown_to_bson} if fault == "result" else secret

    service.proxy.arm(b"second")
    await done(handle(secret, secret, ""))
    wrong = [
        (f"{secret}, 2", secret, "refused"),
        (f"{secret}, 2", secret, "result"),
        (secret, f"{secret}, 2", ""),
        (secret, {secret: unknown_to_bson}, ""),
        ([secret], secret, ""),
    ]
    for arguments in wrong:
        with pytest.raises((errors.SafeRetryError, TypeError)) as caught:
            await done(handle(*arguments))
        texts += [str(caught.value), *getattr(caught.value, "__notes__", [])]
    # The message comes from the driver, so only saferetry's note is checked.
    with pytest.raises(OperationFailure) as caught_by_server:
        await done(handle(f"{secret}, 3", secret, "drop"))
    texts += caught_by_server.value.__notes__
    stop()
    comments = {command.get("comment") for command in service.log.commands("insert")}
    assert len(texts) >= 10
    assert comments
    assert None not in comments
    assert secret not in f"{texts} {caplog.text} {comments}"


@pytest.mark.parametrize("has_on_failure", [False, True])
@pytest.mark.parametrize("action", ["reads", "writes", "publishes"])
async def test_log_says_whether_writes_were_rolled_back(service, caplog, action, has_on_failure):
    async def ignore(failure): ...

    @service.once(on_failure=service.api.function(ignore) if has_on_failure else None)
    async def handle(key):
        await done(service.insert(key) if action == "writes" else service.db.c.find_one())
        if action == "publishes":
            service.app.publish("heartbeats", b"")
        raise HandlerError

    with suppress(HandlerError):
        await done(handle("k"))
    [line] = [each for each in caplog.messages if "failed after" in each]
    assert ("its writes were rolled back" in line) == (action != "reads")
    assert service.stored() == []


async def test_refusal_of_another_client_leads_to_the_recipe(service):
    other = service.api.client(service.proxy.uri())

    @service.once()
    async def handle(key):
        await done(other[service.db.name].c.insert_one({}))

    with pytest.raises(errors.TransactionUsageError, match="handler-rules.md#use-one-client"):
        await done(handle("k"))
