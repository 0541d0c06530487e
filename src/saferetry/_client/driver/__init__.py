"""The only package that touches PyMongo's internals; the others use its typed objects.

A read or write of a client ends in `MongoClient._retry_internal`, while the operation still
holds its implicit session. From there a write can be resent with the same session id and
`txnNumber`, so that the server deduplicates it. `hooks` intercepts that method, and `bypass` lists
the exceptions.
"""

from saferetry._client.driver.check import check_driver

check_driver()
