"""The outbox in metrics, traces and the doctor."""

import pytest
from bson import Timestamp
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.trace import StatusCode
from prometheus_client import CollectorRegistry

from saferetry import metrics
from saferetry._client.driver.backend import backend_of
from saferetry._tools.cli.doctor import examine
from saferetry._worker.outbox.report import ParkedCalls, report_on
from saferetry._worker.registry import registry_of
from saferetry.testing import drain
from tests.support import fail_command
from tests.support.driving import done
from tests.support.service import sync_only
from tests.worker.outbox.running import committing, pending, running
from tests.worker.runtime.telemetry import finished_spans

__all__ = ["finished_spans"]

OLD = {"$set": {"ts": Timestamp(1, 1)}}


async def test_gauges_show_the_backlog_during_a_run(service, monkeypatch):
    monkeypatch.setattr("saferetry.events._listeners", set())
    registry = CollectorRegistry()
    metrics.to_prometheus(registry)
    service.app.after_commit(lambda: None)
    await committing(service)(service.app.publish, "events", "a")
    service.plain_db.saferetry_outbox.update_one({}, OLD)

    def gauge(name, **labels):
        labels["app"] = service.app.name
        return registry.get_sample_value(f"saferetry_outbox_{name}", labels)

    async with running(service) as until:
        await until(lambda: gauge("items", kind="messages") == 1)
        assert gauge("oldest_seconds") > 3_600
    assert gauge("oldest_seconds") is None


@sync_only
async def test_gauges_vanish_while_the_backlog_cannot_be_measured(service, admin, monkeypatch):
    monkeypatch.setattr("saferetry.events._listeners", set())
    monkeypatch.setattr("saferetry._worker.health.gauges._BACKLOG_INTERVAL", 0.05)
    registry = CollectorRegistry()
    metrics.to_prometheus(registry)
    name = service.app.name
    service.app.after_commit(lambda: None)

    def oldest():
        return registry.get_sample_value("saferetry_outbox_oldest_seconds", {"app": name})

    async with running(service) as until:
        await until(lambda: oldest() == 0)
        with fail_command(admin, app_name=name, commands=["aggregate"], errorCode=13):
            await until(lambda: oldest() is None)
        await until(lambda: oldest() == 0)


@sync_only
async def test_an_unexpected_error_of_the_backlogs_gauges_is_logged_and_the_run_goes_on(
    service, monkeypatch, caplog
):
    monkeypatch.setattr("saferetry.events._listeners", set())
    monkeypatch.setattr("saferetry._worker.health.gauges._BACKLOG_INTERVAL", 0.05)
    registry = CollectorRegistry()
    metrics.to_prometheus(registry)
    gauge = ("saferetry_outbox_oldest_seconds", {"app": service.app.name})
    service.app.after_commit(lambda: None)
    outbox = service.plain_db.saferetry_outbox
    outbox.insert_one({"app": service.app.name, "topic": "events", "ts": "edited"})

    async with running(service) as until:
        await until(lambda: caplog.text.count("the gauges are not updated: AttributeError") > 1)
        outbox.delete_many({})
        await until(lambda: registry.get_sample_value(*gauge) == 0)
    assert 'report.py", line' in caplog.text


async def test_a_failed_call_ends_its_span_with_the_error_and_is_kept(service, finished_spans):
    await committing(service)(service.app.after_commit(name="send")(lambda: 1 / 0))
    with pytest.raises(ZeroDivisionError):
        await done(drain(service.app))
    (span,) = finished_spans()
    assert (span.name, span.status.status_code) == ("process send", StatusCode.ERROR)
    assert pending(service, call="send")


async def test_messages_and_calls_continue_the_handlers_trace(service, finished_spans):
    commit = committing(service)
    tracer = TracerProvider(shutdown_on_exit=False).get_tracer("test")
    with tracer.start_as_current_span("request") as request:
        await commit(service.app.publish, "events", "a", headers={"traceparent": "forwarded"})
        await commit(service.app.after_commit(lambda: None))
    (message,) = await done(drain(service.app))
    ((name, value),) = message.headers
    assert name == "traceparent"
    assert f"{request.context.span_id:016x}" in value.decode()
    assert [span.parent.span_id for span in finished_spans()] == [request.context.span_id]


async def test_the_report_names_blocked_topics_and_parked_calls_while_nothing_runs(service):
    def report():
        return done(backend_of(service.client).run(report_on(registry_of(service.app).outbox)))

    empty = await report()
    assert (empty.topics, empty.functions, empty.parked) == ([], [], [])
    outbox = service.plain_db.saferetry_outbox.with_options(
        write_concern=service.records.write_concern
    )
    commit = committing(service)
    send = service.app.after_commit(name="send")(lambda _number: None)
    for number, topic in enumerate(["waiting", "blocked", "blocked", "blocked"]):
        await commit(service.app.publish, topic, str(number))
        await commit(send, number)
    outbox.update_one({"value": b"1"}, {"$set": {"error": "INVALID_RECORD"}})
    outbox.update_many({"args": {"$in": [1, 2]}}, {"$set": {"error": "OSError", "reason": "down"}})
    outbox.update_many({"args": {"$lt": 2}}, {"$rename": {"due": "parked"}})

    found = await report()
    (blocked,) = found.blocked_topics
    assert (blocked.name, blocked.count, blocked.error) == ("blocked", 3, "INVALID_RECORD")
    assert blocked.head_id == pending(service, value=b"1")[0]["_id"]
    assert [(each.name, each.count, each.reason) for each in found.functions] == [
        ("send", 2, "down")
    ]
    assert found.parked == [
        ParkedCalls("send", 1, None, None),
        ParkedCalls("send", 1, "OSError", "down"),
    ]
    assert (found.backlog["messages"], found.backlog["parked"]) == (4, 2)


@sync_only
async def test_doctor_notices_a_missing_relay_a_blocked_topic_and_a_parked_call(service):
    def advice():
        findings = examine(service.proxy.uri(service.plain_db.name))
        return "".join(each.change for each in findings if each.topic == "outbox")

    outbox = service.plain_db.saferetry_outbox
    commit = committing(service)
    await commit(service.app.publish, "events", "a")
    await commit(service.app.after_commit(lambda: None))
    assert not advice()
    outbox.update_one({"topic": "events"}, OLD)
    assert "a worker runs and reaches Kafka" in advice()
    outbox.update_one({"topic": "events"}, {"$set": {"error": "MSG_SIZE_TOO_LARGE"}})
    assert "for events: MSG_SIZE_TOO_LARGE" in advice()
    outbox.update_one({"topic": None}, {"$rename": {"due": "parked"}})
    assert "saferetry calls retry" in advice()


@sync_only
async def test_doctor_names_every_cause_of_a_backlog(service):
    outbox = service.plain_db.saferetry_outbox
    commit = committing(service)
    for name in ("blocked", "waiting"):
        await commit(service.app.publish, name, "a")
    for name in ("failing", "parked"):
        await commit(service.app.after_commit(name=name)(lambda: None))
    outbox.update_one({"topic": "blocked"}, {"$set": {"error": "INVALID_RECORD"}})
    outbox.update_many({"topic": {"$ne": "blocked"}}, OLD)
    outbox.update_many({"topic": None}, {"$set": {"error": "OSError", "reason": "a customer"}})
    outbox.update_one({"call": "parked"}, {"$rename": {"due": "parked"}})
    findings = examine(service.proxy.uri(service.plain_db.name))
    (advice,) = [each.change for each in findings if each.topic == "outbox"]
    causes = [
        "for blocked: INVALID_RECORD",
        "message for waiting",
        "call of failing",
        "parked after OSError",
    ]
    assert "a customer" not in advice
    assert [cause for cause in causes if cause not in advice] == []
