"""``scripts/docs`` builds a site in which a browser finds the pages and the API."""

import subprocess
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest
from selenium.webdriver.common.by import By
from selenium.webdriver.support.wait import WebDriverWait

from tests.docs.pages import ROOT

pytestmark = [pytest.mark.long, pytest.mark.soak, pytest.mark.xdist_group("site"), pytest.mark.timeout(900)]
PATIENCE_SECONDS = 120


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """Its URL. The build fails if a link leads nowhere, or if the side bar lacks a page."""
    folder = tmp_path_factory.mktemp("site")
    built = subprocess.run([ROOT / "scripts" / "docs", folder], capture_output=True, text=True, check=False)
    assert (built.returncode, built.stdout) == (0, f"{folder}/index.html\n"), built.stderr
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=folder)) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.parametrize(
    ("words", "result", "text"),
    [
        ("OwnerIDs", "InfluxDB", "The package meta"),
        ("in-sync replica", "Glossary", "It has every acknowledged point"),
        ("headerSha256", "Stored formats", "etcdmeta parquet 1"),
        ("write_columns", "etcdmeta.node.DatabaseNode.write_columns", "class etcdmeta.node.DatabaseNode"),
    ],
)
def test_the_first_result_of_a_search_is_the_right_page(site, chromium, words, result, text):
    wait = WebDriverWait(chromium, PATIENCE_SECONDS)
    chromium.set_window_size(1400, 900)
    chromium.get(f"{site}/index.html")
    chromium.find_element(By.NAME, "q").send_keys(f"{words}\n")
    link = wait.until(lambda _: chromium.find_element(By.CSS_SELECTOR, "ul.search a"))
    assert link.text.startswith(result)
    chromium.get(link.get_attribute("href"))
    assert text in chromium.find_element(By.TAG_NAME, "article").text
