"""Resets the objects and the input of a call, so that a rerun starts as the first attempt did."""
