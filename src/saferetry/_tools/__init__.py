"""The tools: the command line, the demo, and what the pytest plugin is made of.

This is the highest of the five parts, so it may use all the others, and `App`. Begin with
`cli/main.py`, which lists the commands. `inspection/` reads what they report, `lab/` starts
temporary servers for `demo/` and for tests, and `rerun_plugin/` is `pytest --saferetry-rerun`.
"""
