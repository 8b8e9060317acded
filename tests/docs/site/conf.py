"""The settings of Sphinx."""

from functools import cache
from unittest.mock import patch

from sphinx.addnodes import pending_xref, toctree
from sphinx.util.nodes import make_refnode

from etcdmeta.version import __version__

project = "etcdmeta"
release = __version__
extensions = ["myst_parser"]

myst_heading_anchors = 4  # as on GitHub
myst_enable_extensions = ["colon_fence"]
smartquotes = False  # It would turn the hyphens of an option into a dash.
highlight_language = "text"
suppress_warnings = ["misc.highlighting_failure"]  # Some examples are only a part of a program or a document.
python_maximum_signature_line_length = 88
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"{project} {release}"
html_show_copyright = False
html_copy_source = False


def stop_guessing_types(app, doctree):
    """For a type that is not a known class, Sphinx would link any attribute of that name, as for ``bytes``."""
    for node in list(doctree.findall(pending_xref)):
        if (node["refdomain"], node["reftype"]) != ("py", "class"):
            continue
        if node["reftarget"][0].isupper():
            node["reftype"] = "obj"
            node.delattr("refspecific")
        else:
            node.replace_self(node.children)


def link_short_name(app, env, node, content):
    """Signatures and docstrings name a class without its module. Only a name with one meaning gets a link."""
    name = node["reftarget"]
    if node["refdomain"] != "py" or not name[0].isupper():
        return None
    meanings = [found for path, found in env.domains["py"].objects.items() if path.endswith(f".{name}")]
    if len(meanings) != 1:
        return None
    [found] = meanings
    return make_refnode(app.builder, node["refdoc"], found.docname, found.node_id, content)


@cache
def list_titles(env):
    """Returns each page's table of contents. Only a page that leads to other pages keeps more than its title."""
    tables = {page: table.deepcopy() for page, table in env.tocs.items()}
    for table in tables.values():
        if table.next_node(toctree) is None:
            for entry in table:
                del entry[1:]
    return tables


def speed_up_side_bar(app, _page, _template, context, _doctree):
    """The side bar shows only titles, but for each page Sphinx would first copy the contents of the whole API."""
    patched = patch.object(app.env, "tocs", list_titles(app.env))
    context["toctree"] = patched(context["toctree"])


def setup(app):
    app.connect("html-page-context", speed_up_side_bar, priority=400)  # The theme builds the side bar at 500.
    app.connect("doctree-read", stop_guessing_types)
    app.connect("missing-reference", link_short_name)
