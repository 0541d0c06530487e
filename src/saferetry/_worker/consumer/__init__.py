"""The Kafka consumer behind `@app.topic` and `App.run`.

A message's writes are applied exactly once because the consumer's offset is stored in MongoDB and
advanced in the same transaction.

`service` has the threads' loops. In one, `polling` fills each partition's buffer. In the others,
`processing` runs a batch of messages in a transaction that advances `offsets`. `admin` serves the
command line.

Except for `service`, the modules at this level must stay importable without the optional
confluent-kafka package, and so must `offsets.store` and `offsets.streak`.
"""
