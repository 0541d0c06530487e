"""A randomized test of what survives replication lag and rollbacks.

The seed determines a sequence of *batches*, each of which has its own clients and a number of
*rounds*. In a round, dozens of independent cases start at random times while the primary lags and
then rolls back or catches up. After a batch, what each case reported is compared with what is
stored.

    plans        draws the clients' options, the rounds and the cases
    writes       cases that only use the client, which plain PyMongo runs too, and their oracle
    handlers     the handler of the other cases, and its oracle
    services     the clients and the app of one set of options, and how cases reach the handler
    relay        the network between clients and servers, with its black holes
    deployments  the servers
    campaign     runs the batches
"""
