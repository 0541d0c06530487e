"""A seeded property test of what a resent ordered bulk write leaves in the database.

A case is a short sequence of statements on one or two documents, and a fault. The library's own
code prepares each resend. Only the server's memory of writes and the faults are simulated: a real
server evaluates every statement. The result must equal that of the statements applied one by one,
or the call must raise.

    programs  draws the documents and the statements
    calls     one call under one fault, and its oracle
    server    evaluates the next statement of thousands of cases in one command
"""
