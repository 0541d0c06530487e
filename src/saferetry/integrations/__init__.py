"""Adapters for frameworks that create their own client. Each needs its framework installed."""
