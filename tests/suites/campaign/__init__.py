"""A randomized fault-injection test, checked against a reference run without faults.

The seed determines a sequence of numbered *cases*. A case is one handler call, together with the
workers that it is delivered to and the faults that hit its commands.

Four processes call handlers with the same keys. Meanwhile replies are lost, logins fail, primaries
step down, clocks are skewed by years and processes are killed. `NODES=3` adds rollbacks, and
`TOPOLOGY=sharded` adds crashed shards and moving chunks. Timing and the library's own jitter differ
between two runs of one seed.

The servers have a key file, and the workers' user has only `readWrite`. Early in each batch, all
servers are killed and started again, and then all are stopped cleanly and started again.

Every write and result must equal the reference run's, and no transaction may remain open. A call
whose error says that it can be repeated is delivered up to five times. During an outage, a case
without a handler is not compared if one of its reads has timed out. As a control, PyMongo with a
retry loop runs a part of the same workload.

Exact data is not enough: a call that raises a server's error with budget left is wrong, even if a
later delivery or the handler's own loop succeeds. So is a worker that ends without being killed.
Only these limits of the manual excuse an error, and the summary counts them: a spent budget, load
shedding, an unsafe resend that is declined, a read that times out twice, the application's own
`maxTimeMS`, an `update_many` that names no `_id`, a command, and a client's first login. An excused
case must still match the reference run. Cursors and `delete_many` occur only in handlers, where
they need no excuse, and the user's own transactions do not occur. The client of `asking` has no
budget, so it may raise.

Through mongos, the manual leaves two kinds of transaction to the server's expiry: that of a dead
worker whose mongos has died too, and one that a cancelled statement opens on its shard after the
client has killed the session. The campaign ends those after ten seconds or with the batch, and
counts them.

    plans              draws the cases
    handlers           the application code under test, with `random_operations`
    worker             a process that runs cases, as told by a `jobs.Job`
    delivery           triggers the faults of a case inside a worker
    network            the proxy that injects them
    deployments        the servers, with their failovers, rollbacks and chunk migrations
    oracle             compares documents and results with the reference run
    excuses            says which errors a call may raise
    open_transactions  says which transactions may stay open
    cold_starts        tests the first calls of a new process, `cold_worker`
    campaign           runs the batches and supervises the workers

`rollbacks` (lag and rollbacks), `mutants` (mutation testing), `soak` and `worker_soak` (resource
leaks) are separate programs.
"""
