"""The program behind `test_callables.py`."""
