"""All that saferetry knows of other frameworks and libraries, in a file for each.

None of them is a dependency, so these modules look only at what the application has imported.
"""
