"""Tests of `@app.topic` and `App.run` against a real broker and a real mongod."""
