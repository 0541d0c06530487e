"""The cases. They run in a child process on any release, so they use only the public API.

Each section is a module with a function `observe(servers)`. It yields the name of each case, and a
dict of what was seen: what the case stored, returned and raised, and what its handler received.
The parts of a name are rows of the tables, separated by " / ".
"""
