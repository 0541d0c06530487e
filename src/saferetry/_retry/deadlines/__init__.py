"""How long a call, an operation and each of its sends may take."""
