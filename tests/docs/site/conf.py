"""The settings of Sphinx."""

from sphinx.addnodes import pending_xref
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


def setup(app):
    app.connect("doctree-read", stop_guessing_types)
    app.connect("missing-reference", link_short_name)
