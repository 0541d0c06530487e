"""`@app.once`: runs a call until one transaction has committed its writes and its record."""
