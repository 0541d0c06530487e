"""The retry policy for single operations, which applies as soon as the client is imported.

`loop.py` runs each operation. It asks `guard/` whether the write may be sent at all, `max_time.py`
how long a send may take, and `resend/` whether and in which form it may be sent again.
"""
