"""An alerting service before and after it has adopted saferetry, for `test_adoption.py`."""
