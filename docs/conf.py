"""Sphinx configuration for `make docs`.

The source directory is the repository's root, so a relative link to a file outside `docs/` works both in the
repository and on the site. Neither the build nor the site uses the network.

The site has two navigations: the users' manual, and the book for contributors. The search covers only the first.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Any

from sphinx import addnodes
from sphinx.application import Sphinx
from sphinx.environment import BuildEnvironment
from sphinx.environment.adapters.toctree import TocTree

from flyq.version import __version__

sys.path.insert(0, str(Path(__file__).parents[1]))

from tools.built_pages import built

project = "FlyQ"
release = __version__

extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]
root_doc = "docs/index"
include_patterns = [
    "README.md",
    "ARCHITECTURE.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "SECURITY.md",
    "bench/README.md",
    "docs/**",
    "examples/README.md",
]
exclude_patterns = [".*", "build"]
CONTRIBUTORS_BOOK = "docs/internals/index"

myst_heading_anchors = 4
smartquotes = False  # would turn the "--" of a command-line option into a dash
highlight_language = "text"

default_role = "py:obj"  # `name` in a docstring is code, and a link if the reference has that name
autodoc_member_order = "bysource"
autodoc_default_options = {"members": True}
napoleon_attr_annotations = False  # the signature already shows them, without module paths
napoleon_use_ivar = True
napoleon_use_rtype = False
python_maximum_signature_line_length = 88
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"FlyQ {release}"
html_static_path = ["_site/static"]
html_css_files = ["manual.css"]
html_extra_path = ["_site/root"]
html_copy_source = False
html_show_copyright = False

CONTENTS = re.compile(r"^<!-- contents(?:: (.+))? -->\n\n((?:.+\n)+)", re.MULTILINE)
ENTRY = re.compile(r"^[-|] \[([^]]+)\]\(([^)#]+)\.md\)", re.MULTILINE)
COMMAND_HEADING = re.compile(r"^#+ (flyq [a-z0-9 -]+)$", re.MULTILINE)


def add_generated_text(app: Sphinx, page: str, source: list[str]) -> None:
    """Insert the help of commands and the protocol's messages."""
    source[0] = built(f"{page}.md", source[0])


def add_navigation(app: Sphinx, page: str, source: list[str]) -> None:
    """Add the pages of each list or table marked `<!-- contents: CAPTION -->` to the sidebar.

    This keeps `toctree` directives, which only Sphinx can render, out of the Markdown files.
    """
    trees = []
    for caption, rows in CONTENTS.findall(source[0]):
        options = [":hidden:", f":caption: {caption}"] if caption else [":hidden:"]
        entries = [f"{title} <{path}>" for title, path in ENTRY.findall(rows)]
        trees.append("\n".join(["```{toctree}", *options, "", *entries, "```"]))
    if page == root_doc:
        trees.append("```{toctree}\n:hidden:\n:caption: Index\n\nGeneral index </genindex>\n```")
    # Directly below the title, because the sidebar would otherwise nest the pages under the last heading.
    if trees:
        title, _, body = source[0].partition("\n")
        source[0] = "\n\n".join([title, *trees, body])


def pages_below(env: BuildEnvironment, page: str) -> set[str]:
    return {page}.union(*(pages_below(env, child) for child in env.toctree_includes.get(page, ())))


def separate_contributors_book(app: Sphinx, env: BuildEnvironment) -> None:
    """Allow the book to be missing from the manual's navigation, and leave its pages out of the search."""
    env.metadata[CONTRIBUTORS_BOOK]["orphan"] = ""
    for page in pages_below(env, CONTRIBUTORS_BOOK):
        env.metadata[page]["no-search"] = ""


def use_contributors_navigation(app: Sphinx, page: str, template: str, context: dict[str, Any], tree: object) -> None:
    """On a page of the book for contributors, let the theme build its sidebar from that book's contents."""
    if page not in pages_below(app.env, CONTRIBUTORS_BOOK):
        return

    def toctree(**options: Any) -> str:
        lists = app.env.get_doctree(CONTRIBUTORS_BOOK).findall(addnodes.toctree)
        resolved = [TocTree(app.env).resolve(page, app.builder, node, **options) for node in lists]
        links = [(CONTRIBUTORS_BOOK, "Book for contributors"), (root_doc, "Back to the handbook")]
        items = [
            f'<li class="toctree-l1"><a class="reference internal" href="{context["pathto"](target)}">{title}</a></li>'
            for target, title in links
        ]
        parts = [app.builder.render_partial(node)["fragment"] for node in resolved]
        return "".join(["<ul>", *items, "</ul>", *parts])

    context["toctree"] = toctree


def index_commands(app: Sphinx, page: str, source: list[str]) -> None:
    """Add each command to the general index."""
    if page.startswith("docs/reference/cli/"):
        source[0] = COMMAND_HEADING.sub(r"```{index} \1\n```\n\n\g<0>", source[0])


def hide_exception_signature(app: Sphinx, kind: str, *_: object) -> tuple[str, None] | None:
    """Every exception has the same constructor, and users do not call it."""
    return ("", None) if kind == "exception" else None


def setup(app: Sphinx) -> dict[str, Any]:
    app.connect("source-read", add_generated_text)
    app.connect("source-read", add_navigation)
    app.connect("source-read", index_commands)
    app.connect("env-updated", separate_contributors_book)
    app.connect("html-page-context", use_contributors_navigation, priority=400)  # before the theme's handler
    app.connect("autodoc-process-signature", hide_exception_signature)
    return {"parallel_read_safe": True}
