"""Takes screenshots of the console for review.

Usage: ``python -m tests.end_to_end.browser.shots DIRECTORY [SCENE[#ADDRESS] ...]``.

For example, ``node-down`` or ``typical#/study/loans``.
"""

import asyncio
import re
import sys
from pathlib import Path

from playwright.async_api import async_playwright

from tests.end_to_end.browser.conftest import CHROMIUM, node_with, open_node
from tests.end_to_end.browser.scenes import SCENES
from tests.end_to_end.browser.study_scenes import NODES

WIDTHS = (375, 1280, 1920)
STUDY_PAGES = (
    "typical#/study/loans",
    "typical#/study/costs",
    "typical#/compare?study=loans&study=loans-slow",
    "sweep#/compare?study=slow&study=base&study=fast&study=fewer&study=next",
    "validated#/study/mortality",
    "scripts#/study/three",
    "scripts#/study/forty",
    "special#/study/noisy",
    "special#/study/amended",
)


async def main(folder: Path, names: list[str]) -> None:
    """Capture each scene at each width in both colour schemes."""
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox"])
        for name in names or (*SCENES, *NODES, *STUDY_PAGES):
            scene, _, address = name.partition("#")
            node = NODES[scene]() if scene in NODES else node_with(SCENES[scene]())
            async with open_node(browser, node, address) as view:
                for width in WIDTHS:
                    await view.page.set_viewport_size({"width": width, "height": 800})
                    for scheme in ("light", "dark"):
                        await view.page.emulate_media(color_scheme=scheme)
                        file = "-".join([*re.findall(r"\w+", name), str(width), f"{scheme}.png"])
                        await view.page.screenshot(path=folder / file, full_page=True)
        await browser.close()


if __name__ == "__main__":
    Path(sys.argv[1]).mkdir(parents=True, exist_ok=True)
    asyncio.run(main(Path(sys.argv[1]), sys.argv[2:]))
