"""What the loops of `App.run` share: their supervisor, access to a client, status and telemetry."""
