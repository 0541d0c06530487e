"""Tests of the engine. Most of them reach it through `@app.once`."""
