"""All that saferetry knows of other frameworks and libraries, in a file for each.

None of them is a dependency, so these modules look only at what the application has imported. The
core names no framework, and asks through `questions`, `odms` and `clients`.
"""
