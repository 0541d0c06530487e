"""How the tests call a web server that they have started."""

from tests.support import PATIENCE

# A server may close an idle connection just as the next request uses it.
HTTP_OPTIONS = {"headers": {"Connection": "close"}, "timeout": PATIENCE, "trust_env": False}
