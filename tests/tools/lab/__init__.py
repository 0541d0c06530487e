"""The temporary servers and the proxy, on which the other tests depend."""
