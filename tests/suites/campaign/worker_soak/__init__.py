"""A leak test of a whole worker: `saferetry run` with fast timers, on Apache Kafka and MongoDB.

A leak follows the number of requests and not the clock, so minutes can stand for hours. After a
warm-up come four stages: steady traffic, rebalances, and restarts of each server.

    timers   the periodic requests, their real rates, and the constants that speed them up
    service  the app in the worker's process
    usage    measures that process from within
    run      the servers, the traffic and the disturbances
    growth   turns the samples into growth for each request and for a day
"""
