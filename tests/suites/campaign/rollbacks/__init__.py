"""A randomized test of what survives replication lag and rollbacks.

The seed determines a sequence of *batches*, each of which has its own clients and a number of
*rounds*. In a round, dozens of independent cases start at random times while the primary lags and
then rolls back or catches up. After a batch, what each case reported is compared with what is
stored.

The secondaries stop replicating for up to three seconds (`MAX_LAG`), and five rounds in six then
replace the primary. With `TOPOLOGY=sharded` there are two mongos and two shards of three members,
of which one or both roll back. A rollback counts only if the former primary's rollback ID has
changed.

Seven services have `w=majority` and random timeouts, read concerns and retry budgets. Four of them
also lose replies, and have writes delivered late. Their cases are of two kinds:

- Writes without a handler: overlapping bulk writes, inserts that catch duplicates, and bulk writes
  of 50 to 500 operations with repeated keys. What a call acknowledges must be stored as if each
  statement had run once and in order.
- Handlers, topics and redrives, which pay an order unless another client has taken it. The payment
  must be stored once, or the other client's write must have survived.

Two known problems are left out. The check does not demand the order of two writes if an abandoned
copy of the first may have run late. On MongoDB 8, chunks move only between the lags, because the
server can otherwise tear a transaction, which 6.0 and 7.0 keep whole. The check does not excuse a
mongos that is too busy to say whether it is still running a write, so a starved machine can give a
wrong case.

    plans        draws the clients' options, the rounds and the cases
    writes       cases that only use the client, which plain PyMongo runs too, and their oracle
    handlers     the handler of the other cases, and its oracle
    services     the clients and the app of one set of options, and how cases reach the handler
    relay        the network between clients and servers, with its black holes
    deployments  the servers
    campaign     runs the batches
"""
