"""A seeded property test of what a resent ordered bulk write leaves in the database.

A case is a short sequence of statements on one or two documents, and a fault. The library's own
code prepares each resend. Only the server's memory of writes and the faults are simulated: a real
server evaluates every statement. The result must equal that of the statements applied one by one,
or the call must raise.

The statements cover all update operators, pipelines, replacements, inserts, deletes, upserts,
conditions, nested paths and arrays. The faults are lost replies, rollbacks of any statements, one
or two resends, and mongos's own repetition. Where the error advises sending the write again, the
model does.

The comparison ignores the order of fields and of a set's elements. Sequences are left out if the
server rejects one of their statements, or if they give two documents one key. `make test-slow` runs
1,500 cases, and `python -m tests.client.retry.model --limits` runs the faults that saferetry can
miss.

    programs  draws the documents and the statements
    calls     one call under one fault, and its oracle
    server    evaluates the next statement of thousands of cases in one command
"""
