"""A hook of MkDocs that gives the site the layout of the repository, so that one relative link works in both.

The site has the pages of its navigation, and every file that a page links to. It cannot show a folder, so a link to one becomes plain text.
"""

from __future__ import annotations

import json
import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).parents[1]
LINK = re.compile(r"\[(?P<text>[^\]]*)\]\((?P<path>[^):#\s]+)(#[^)]*)?\)")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    site = Files(file for file in files if file.src_dir != config.docs_dir)  # the theme's
    pending = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *(ROOT / name for name in config.extra_css)]
    while pending:
        path = pending.pop()
        name = os.path.relpath(path, ROOT)
        if site.get_file_from_path(name) or not path.is_file():
            continue
        site.append(File(name, str(ROOT), config.site_dir, config.use_directory_urls))
        if path.suffix == ".md":
            pending += [path.parent / link["path"] for link in LINK.finditer(path.read_text())]
    return site


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    folder = (ROOT / page.file.src_uri).parent
    return LINK.sub(lambda link: link["text"] if (folder / link["path"]).is_dir() else link[0], markdown)


# A browser starts no worker from a file on a disk, but it does from a text in memory.
WORKER = """if (location.protocol === "file:") {
  const source = URL.createObjectURL(new Blob([%s], {type: "text/javascript"}));
  window.Worker = class extends Worker { constructor() { super(source); } };
}
"""


def on_post_build(config: MkDocsConfig) -> None:
    """Lets the search run when the site is opened from a disk."""
    site = Path(config.site_dir)
    (search,) = site.glob("assets/javascripts/workers/search.*.min.js")
    (script,) = config.extra["polyfills"]
    (site / script).write_text(WORKER % json.dumps(search.read_text()))
