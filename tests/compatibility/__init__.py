"""What released versions offered and stored, which every later version must honour.

The JSON files were written by the release itself (see `harness`). If a test here fails, fix the library, not the test or its
fixture. The tests in this folder import only public names of saferetry. Those in `upgrade` run the last release
itself, or migrate recorded data.
"""
