"""The transactional outbox behind `App.publish` and `@app.after_commit`.

In a handler, `messages` and `calls.functions` turn outside effects into documents, which `store`
adds to the handler's transaction. In `App.run`, `relay` sends the messages and `calls.workers`
make the calls.

Only the relay may import the optional confluent-kafka package.
"""
