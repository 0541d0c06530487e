"""Tests of the manual and the repository: examples, links, packaging and the CI scripts."""
