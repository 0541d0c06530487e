"""Third-party libraries and frameworks, tested with lost replies and duplicate deliveries."""
