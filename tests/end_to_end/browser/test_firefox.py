"""The console and the report in Firefox, in dark mode, at a phone's width and in print."""

import asyncio
import base64
import io
import re
from pathlib import Path

import pytest
from pypdf import PdfReader
from selenium import webdriver
from selenium.webdriver.common.by import By
from selenium.webdriver.common.print_page_options import PrintOptions
from selenium.webdriver.support.wait import WebDriverWait

from tests.end_to_end.browser import study_scenes
from tests.end_to_end.browser.report_helpers import write_reports
from tests.unit.node.api.fake import served

PROGRAMS = Path(__file__).parents[3] / ".pythons/firefox/bin"
PREFERENCES = {
    "layout.css.prefers-color-scheme.content-override": 0,  # dark
    # Without name resolution and proxies, Firefox does not reach Mozilla's services.
    "network.dns.disabled": True,
    "network.proxy.type": 0,
}
DARK_PAGE = "rgb(14, 17, 22)"
HEADINGS_OF_PLOTS = ("perfect calibration", "Calibration of each site", "the result of a group of sites")
STUDIES = [
    ("validated", "mortality", "External sites"),
    ("validated", "rare", "university-hospital-39"),
    ("typical", "costs", "RMSE"),
    ("special", "noisy", "margin of DP noise"),
    ("special", "amended", "Revision 2"),
    ("analyses", "breast", "hazard ratio"),
]


class Geckodriver(webdriver.FirefoxService):
    def send_remote_shutdown_command(self):
        """Do nothing: geckodriver refuses the command, and Selenium leaks the response. A signal follows anyway."""


class Firefox:
    """A window of a phone's width. Its methods block, so they need a thread while a fake node serves the page."""

    def __init__(self, driver):
        self.driver = driver
        self.errors = []
        driver.script.add_javascript_error_handler(lambda error: self.errors.append(error.text))
        driver.browsing_context.set_viewport(
            context=driver.current_window_handle, viewport={"width": 375, "height": 800}
        )

    def wait_for(self, text):
        def is_shown(driver):
            loaded = driver.find_elements(By.CSS_SELECTOR, "main[aria-busy=false]")
            return loaded and text in loaded[0].text

        WebDriverWait(self.driver, 30, poll_frequency=0.1).until(is_shown, f"the page lacks {text!r}")

    def check_page(self, address, text):
        """Assert that a page shows a text and no undefined value, is dark, and fits the window."""
        self.driver.get("about:blank")
        self.driver.get(address)
        self.wait_for(text)

        html = self.driver.find_element(By.TAG_NAME, "main").get_property("innerHTML")
        assert not re.search("NaN|Infinity|undefined", html), address

        body = self.driver.find_element(By.TAG_NAME, "body")
        assert body.value_of_css_property("background-color") == DARK_PAGE, address

        root = self.driver.find_element(By.TAG_NAME, "html")
        assert root.get_property("scrollWidth") <= root.get_property("clientWidth"), address

    def print_pages(self):
        """Return the text of each A4 page, with whitespace collapsed."""
        options = PrintOptions()
        options.set_page_size(PrintOptions.A4)
        content = base64.b64decode(self.driver.print_page(options))
        return [" ".join(page.extract_text().split()) for page in PdfReader(io.BytesIO(content)).pages]


@pytest.fixture
def firefox():
    if not (PROGRAMS / "geckodriver").exists():
        pytest.skip("needs make setup-firefox")

    options = webdriver.FirefoxOptions()
    options.binary_location = str(PROGRAMS / "FirefoxApp/firefox")
    options.enable_bidi = True
    options.add_argument("-headless")
    for name, value in PREFERENCES.items():
        options.set_preference(name, value)

    with webdriver.Firefox(options, Geckodriver(str(PROGRAMS / "geckodriver"))) as driver:
        yield Firefox(driver)


async def check_overview_and_comparison(firefox, folder):
    node = study_scenes.typical()
    async with served(node, folder) as port:
        console = f"http://127.0.0.1:{port}/"
        await asyncio.to_thread(firefox.check_page, f"{console}#/compare?study=loans&study=loans-slow", "learning_rate")
        await asyncio.to_thread(firefox.check_page, console, "node2 is the leader")

        node.publish(leader="node1", term=6)
        await asyncio.to_thread(firefox.wait_for, "node1 is the leader")


async def check_study_and_report(firefox, node, name, text, folder):
    async with served(node, folder / "state") as port:
        await asyncio.to_thread(firefox.check_page, f"http://127.0.0.1:{port}/#/study/{name}", text)

    await write_reports(node, [name], folder)
    firefox.check_page((folder / name / "report.html").as_uri(), text)

    pages = firefox.print_pages()
    assert text in " ".join(pages)
    for page in pages:
        assert not page.endswith(HEADINGS_OF_PLOTS), "a heading is not on the page of its plots"


@pytest.mark.release
@pytest.mark.timeout(300)
async def test_console_and_report_work_in_firefox(firefox, tmp_path):
    await check_overview_and_comparison(firefox, tmp_path)
    for scene, name, text in STUDIES:
        await check_study_and_report(firefox, study_scenes.NODES[scene](), name, text, tmp_path)

    assert firefox.errors == []
