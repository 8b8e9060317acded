"""Two viewers of the status page, a script and a browser, and data for them."""

from __future__ import annotations

import json
import os
import time
import urllib.error
import urllib.request
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from selenium import webdriver
from selenium.common.exceptions import TimeoutException

from etcdmeta.agent import Agent
from etcdmeta.model.durations import DAY
from etcdmeta.store import MetaStore
from tests.docs.pages import CommandLine

if TYPE_CHECKING:
    from selenium.webdriver.remote.webelement import WebElement

SECONDS = 60.0


def create_groups(store: MetaStore, database: str, days: int) -> None:
    store.create_database(database, replicas=2, group_duration="1d")
    now = time.time_ns()
    for day in reversed(range(days)):
        store.create_shard_group(database, "autogen", now - day * DAY)


def run(agent: Agent, command: str) -> str:
    """Runs an etcdmeta command on the agent's cluster."""
    settings = {"ETCDMETA_ENDPOINTS": agent.client_endpoints, "ETCDMETA_CLUSTER": agent.config.cluster, "PAGER": "cat"}
    return CommandLine(settings).run(command)


def request(agent: Agent, path: str, method: str = "GET", **headers: str) -> Any:
    """Returns the open response, whatever its status is."""
    url = f"http://127.0.0.1:{agent.metrics_port}{path}"
    try:
        return urllib.request.urlopen(urllib.request.Request(url, method=method, headers=headers), timeout=SECONDS)
    except urllib.error.HTTPError as error:
        return error


def next_event(stream: Any, name: str) -> Any:
    """Returns the data of the next event with this name."""
    deadline = time.monotonic() + SECONDS
    while (line := stream.readline()) != f"event: {name}\n".encode():
        assert line, "the stream has ended"
        assert time.monotonic() < deadline, f"no event {name}"
    return json.loads(stream.readline().removeprefix(b"data: "))


def open_chromium(program: str, driver: str) -> webdriver.Chrome:
    options = webdriver.ChromeOptions()
    options.binary_location = program
    # The sandbox does not work as root or in a container. The browser sees only our own page.
    for flag in ("--headless", "--no-sandbox", "--disable-dev-shm-usage", "--disable-gpu", "--no-proxy-server"):
        options.add_argument(flag)
    return webdriver.Chrome(options, webdriver.ChromeService(driver))


class Page:
    """The page in a browser. Elements are named by CSS selectors."""

    def __init__(self, browser: webdriver.Chrome) -> None:
        # This import is slow, and every run collects this module.
        from selenium.webdriver.support.wait import WebDriverWait

        self._wait = WebDriverWait(browser, SECONDS, 0.2)
        self.browser = browser
        self.script = browser.execute_script

    def open(self, agent: Agent, path: str = "/", login: str = "") -> None:
        self.emulate(1280, 800, "light")
        self.browser.get(f"http://{login}127.0.0.1:{agent.metrics_port}{path}")
        self.wait_for("#advice li", "")

    def find(self, selector: str) -> WebElement:
        return self.browser.find_element("css selector", selector)

    def wait_for(self, selector: str, text: str) -> None:
        def read() -> str | None:
            return self.script("return document.querySelector(arguments[0])?.innerText", selector)

        with suppress(TimeoutException):
            self._wait.until(lambda _: (found := read()) and text in found)
            return
        raise AssertionError(f"{selector} does not show {text!r}, but {read()!r}")

    def close_story(self) -> None:
        """Waits until the page has reset its address, which would otherwise close the next story."""
        self.find("#close").click()
        is_closed = "return location.hash === '#-' && !document.getElementById('dialog').open"
        self._wait.until(lambda _: self.script(is_closed))

    def click_on_colour(self, name: str) -> None:
        """Waits until the map has a cell in this colour of page.css, and clicks on the first one."""
        find = """
            for (const map of document.querySelectorAll("#map canvas")) {
                const colour = parseInt(getComputedStyle(map).getPropertyValue(arguments[0]).slice(1), 16);
                const copy = new OffscreenCanvas(map.width, map.height).getContext("2d");
                copy.drawImage(map, 0, 0);
                const { data } = copy.getImageData(0, 0, map.width, map.height);
                map.scrollIntoView({ block: "center" });
                const { x, y, width } = map.getBoundingClientRect(), scale = width / map.width;
                for (let pixel = 0; 4 * pixel < data.length; pixel++)
                    if ((data[4 * pixel] << 16 | data[4 * pixel + 1] << 8 | data[4 * pixel + 2]) === colour)
                        return [x + pixel % map.width * scale + 5, y + pixel / map.width * scale + 1];
            }
        """
        x, y = self._wait.until(lambda _: self.script(find, f"--{name}"))
        actions = webdriver.ActionChains(self.browser, duration=0)
        actions.w3c_actions.pointer_action.move_to_location(int(x), int(y)).click()
        actions.perform()

    def share_of_colour(self, row: str, name: str) -> float:
        """How much of a row of the map has this colour of page.css."""
        measure = """
            const map = document.querySelector(`#map [value="${arguments[0]}"] + canvas`);
            const colour = parseInt(getComputedStyle(map).getPropertyValue(arguments[1]).slice(1), 16);
            const copy = new OffscreenCanvas(map.width, map.height).getContext("2d");
            copy.drawImage(map, 0, 0);
            const { data } = copy.getImageData(0, 0, map.width, map.height);
            const painted = [...data.keys()].filter((n) => n % 4 === 0 && data[n + 3]);
            const matching = painted.filter((n) => (data[n] << 16 | data[n + 1] << 8 | data[n + 2]) === colour);
            return matching.length / painted.length;
        """
        return self.script(measure, row, f"--{name}")

    def check_layout(self, name: str) -> None:
        """Checks that no screen has to scroll sideways. Saves screenshots in the folder ``$ETCDMETA_SCREENSHOTS``."""
        folder = os.environ.get("ETCDMETA_SCREENSHOTS")
        for width, height in ((390, 1600), (2560, 1440), (1280, 800)):
            for scheme in ("dark", "light") if folder else ("light",):
                self.emulate(width, height, scheme)
                self.browser.execute_async_script("requestAnimationFrame(arguments[0])")
                assert self.script("return document.documentElement.scrollWidth") <= width
                assert self.find("#todo").rect["y"] <= self.find("#state").rect["y"], "advice follows the verdict"
                if folder:
                    Path(folder).mkdir(exist_ok=True)
                    self.browser.save_screenshot(f"{folder}/{name}-{width}-{scheme}.png")

    def emulate(self, width: int, height: int, scheme: str) -> None:
        screen = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
        media = {"features": [{"name": "prefers-color-scheme", "value": scheme}]}
        self.browser.execute_cdp_cmd("Emulation.setEmulatedMedia", media)
