"""An MkDocs hook that lets the search work in a site that is opened from disk, without a network.

The theme searches in a web worker, and browsers refuse to load a worker from a `file:` URL. They do
load one from a blob, so this writes a script that holds the worker's source and passes it on.
"""

import json
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig

_SCRIPT = """\
if (location.protocol === "file:") {
  const source = new Blob([%s], {type: "text/javascript"});
  window.Worker = class extends Worker {
    constructor() {
      super(URL.createObjectURL(source));
    }
  };
}
"""


def on_post_build(config: MkDocsConfig) -> None:
    """Write the script that mkdocs.yml names as a polyfill."""
    site = Path(config.site_dir)
    (worker,) = site.glob("assets/javascripts/workers/search.*.min.js")
    (script,) = config.extra["polyfills"]
    source = json.dumps(worker.read_text(encoding="utf-8"))
    (site / script).write_text(_SCRIPT % source, encoding="utf-8")
