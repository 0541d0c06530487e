"""The Kafka consumer behind `@app.topic` and `App.run`.

A message's writes are applied exactly once because the consumer's offset is stored in MongoDB and
advanced in the same transaction.

`runner` starts the threads. In the polling thread, `consumer` fills each partition's `buffer`. In
a worker thread, `partition` runs a `batch` of messages in a transaction that advances `offsets`.

`topic`, `offsets` and `streak` must stay importable without the optional confluent-kafka package.
"""
