"""A rerun starts with the arguments and the input of the first attempt."""
