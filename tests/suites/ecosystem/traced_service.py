"""A worker beside a tracing agent: `python traced_service.py AGENT ORDER NAME`.

It runs in a process of its own, because an agent's patches cannot be undone.
"""

# ruff: noqa: PLC0415 - the order of the imports is what is tested

import json
import os
import sys


def start_ddtrace():
    import ddtrace.auto

    return lambda: ddtrace.tracer.current_span().trace_id


def start_opentelemetry():
    from opentelemetry import trace
    from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
    from opentelemetry.instrumentation.confluent_kafka import ConfluentKafkaInstrumentor
    from opentelemetry.instrumentation.pymongo import PymongoInstrumentor
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor

    provider = TracerProvider()
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
    trace.set_tracer_provider(provider)
    ConfluentKafkaInstrumentor().instrument()
    PymongoInstrumentor().instrument()
    return lambda: trace.get_current_span().get_span_context().trace_id


def start_sentry():
    import sentry_sdk
    from sentry_sdk.integrations.otlp import OTLPIntegration

    # Its integration that asks a cloud's metadata service runs only if it is listed here.
    sentry_sdk.init(
        integrations=[OTLPIntegration(setup_propagator=True)],
        send_client_reports=False,
        auto_session_tracking=False,
    )
    return lambda: int(sentry_sdk.get_current_scope().get_trace_context()["trace_id"], 16)


def main(agent, order, name):
    start_agent = globals()[f"start_{agent}"]
    if order == "agent-first":
        current_trace = start_agent()
    from saferetry import App, MongoClient, metrics

    if order == "agent-last":
        current_trace = start_agent()
    metrics.trace_messages()
    client = MongoClient(os.environ["MONGODB_URI"])
    effects = client.get_default_database().effects
    app = App(name, client)

    @app.after_commit
    def notify():
        effects.insert_one({"value": f"call {current_trace():032x}"})

    @app.topic(name, dead_letters=f"{name}.dead")
    def on_order(message):
        effects.insert_one({"value": f"{message.value().decode()} {current_trace():032x}"})
        if message.value() == b"bad":
            raise ValueError
        app.publish(f"{name}.out", message.value(), headers=[*message.headers(), ("tag", "2")])
        notify()

    app.run(json.loads(os.environ["KAFKA_SETTINGS"]))


if __name__ == "__main__":
    main(*sys.argv[1:])
