"""Runs ordinary programs on a release and on the working tree, and compares what they do.

`corpus/` multiplies a few tables into thousands of cases, and `programs/` has whole programs.
Neither says what is right: the release does. A difference fails the run unless `intended.py` lists
it with its line in the changelog.
"""
