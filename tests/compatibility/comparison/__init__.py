"""Runs ordinary programs on the last release and on the working tree, and compares what they do.

`corpus/` multiplies a few tables into thousands of cases, and `programs/` has whole programs.
Neither says what is right: the release does. A difference fails the run unless `intended.py` lists
it.

An entry that no longer matches a difference fails too. The run compares what each program stores,
returns and raises, and what its handler receives. A new row of a table is tried everywhere in its
section:

    calls, topics  payloads, disturbances, and the ways to call `@app.once` or a topic's modes
    decoding       annotations, decoders and messages
    values         payloads, as results, published messages and after-commit arguments
    client         operations and lost connections, in an application's retry loop
    consumer       modes and handlers, on a backlog
    relay          slow deletes, and another producer's transactions
    programs       each script in `programs/`

The workloads also count commands, examined documents and messages that stay in the outbox. A count
differs only if it has grown beyond its tolerance, and no time is compared. Sharded clusters are not
part of the comparison.

For `make compare`, `BASE` replaces the release with another commit, which shows whether a
refactoring has changed anything, and `SECTIONS="calls relay"` runs a part. All observations are
left in `.out/comparison`.
"""
