"""The client's retry policy: the retry loop, maxTimeMS and multi-document writes."""
