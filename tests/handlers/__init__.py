"""Tests of `@app.once`, and of the values that handlers take and return."""
