"""What released versions offered and stored, which every later version must honour.

The JSON files were written by the release itself (see `record_0_2`). If a test here fails, fix the library, not the test or its
fixture. The tests import only public names of saferetry; `conftest.py` connects them to the test servers.
"""
