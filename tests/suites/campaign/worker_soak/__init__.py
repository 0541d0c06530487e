"""A leak test of a whole worker: `saferetry run` with fast timers, on Apache Kafka and MongoDB.

A leak follows the number of requests and not the clock, so minutes can stand for hours. After a
warm-up come four stages: steady traffic, rebalances, and restarts of each server.

The worker has one sync client, 40 topics, dead letters, after-commit calls, gauges and probes, and
always leads the relay. The test measures the bytes that `malloc` has handed out, to Python and to C
libraries. Each kind of request is charged with all the growth of its stage, and extrapolated to its
real rate. The run fails at 5 MB a day, or if resident memory, objects, threads or file descriptors
grow. Its slice finds only a large leak.

    timers   the periodic requests, their real rates, and the constants that speed them up
    service  the app in the worker's process
    usage    measures that process from within
    run      the servers, the traffic and the disturbances
    growth   turns the samples into growth for each request and for a day
"""
