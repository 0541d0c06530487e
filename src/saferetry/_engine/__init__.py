"""The engine: runs a function in a transaction, and decides what follows if that fails.

Calls, Kafka messages and timers all run on it, but it neither derives keys nor talks to Kafka: of
the five parts it uses only the client. Begin with `attempt/attempt.py`, which runs the function
once in a `transaction/`. `objects/` rolls objects in memory back with that transaction.
"""
