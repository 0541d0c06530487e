"""The worker: `App.run`, which consumes topics and carries out what handlers leave in the outbox.

This part uses handlers, the engine and the client. Begin with `wiring.py`, which gives the services
of `consumer/`, `outbox/` and `health/` to the supervisor in `runtime/`. `kafka/` has what they
share of Kafka, and `registry.py` lists what an app consists of.
"""
