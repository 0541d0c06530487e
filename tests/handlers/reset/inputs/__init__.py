"""What a handler reads from its arguments and its request, through a rerun."""
