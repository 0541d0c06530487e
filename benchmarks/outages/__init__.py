"""The load that concurrent calls put on a server during an outage and after it."""
