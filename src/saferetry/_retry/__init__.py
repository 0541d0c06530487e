"""The retry policy for single operations, which applies as soon as the client is imported."""
